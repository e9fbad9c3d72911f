"use strict";

const EQUAL = 1e-5; // A consensus distance below is that of equal parameters, up to rounding.

/** The selected metrics of a group's runs. A series is one method's runs over all seeds. */
class Progress {
  constructor(root, group) {
    this.root = root;
    this.group = group;
    this.buttons = [...root.querySelectorAll(".legend button")];
    const rest = this.buttons.flatMap((b, k) => (b.getAttribute("aria-pressed") === "true" ? [] : [k]));
    this.hidden = new Set(rest);
    this.pointed = null; // The highlighted series.
    this.columns = group.runs.map((run) =>
      Object.fromEntries(
        Object.entries(run.progress.columns).map(([name, packed]) => [name, unpack(packed)])
      )
    );
    for (const input of root.querySelectorAll("input")) {
      input.addEventListener("change", () => this.draw());
    }
    for (const button of root.querySelectorAll("[data-show]")) {
      button.addEventListener("click", () => {
        this.hidden = new Set(button.dataset.show === "all" ? [] : rest);
        this.draw();
      });
    }
    for (const button of this.buttons) {
      const series = Number(button.dataset.series);
      const over = (event) => event.pointerType === "mouse" && this.point(series);
      button.addEventListener("click", () => this.toggle(series));
      button.addEventListener("pointerenter", over);
      button.addEventListener("pointerleave", () => this.point(null));
      button.addEventListener("focus", () => button.matches(":focus-visible") && this.point(series));
      button.addEventListener("blur", () => this.point(null));
    }
  }

  toggle(series) {
    if (!this.hidden.delete(series)) this.hidden.add(series);
    this.draw();
  }

  point(series) {
    if (series === this.pointed) return;
    this.pointed = series;
    for (const plot of this.root.querySelectorAll("[data-curve]")) {
      if (!plot.data) continue;
      Plotly.restyle(plot, { opacity: plot.data.map((trace) => this.opacity(trace.meta)) });
    }
  }

  opacity(series) {
    const all = this.pointed === null || this.hidden.has(this.pointed);
    return all || series === this.pointed ? 1 : 0.12;
  }

  draw() {
    const against = this.root.querySelector(".switch input:checked").value;
    const chosen = Array.from(this.root.querySelectorAll(".metrics :checked"), (box) => box.value);
    this.buttons.forEach((button, k) => button.setAttribute("aria-pressed", !this.hidden.has(k)));
    for (const plot of this.root.querySelectorAll("[data-curve]")) {
      plot.parentElement.hidden = !chosen.includes(plot.dataset.curve);
      if (plot.parentElement.hidden) Plotly.purge(plot);
      else this.curve(plot, against);
    }
  }

  /** The columns of the visible runs, which determine the axis scales. */
  get visible() {
    return this.columns.filter((_, k) => !this.hidden.has(this.group.runs[k].series));
  }

  targetLine(name, log) {
    const y = this.group.target;
    if (name !== this.group.metric || y === null || (log && y <= 0)) return [];
    const line = { color: colour("soft"), width: 1, dash: "dash" };
    const label = { text: "target", textposition: "start", yanchor: "bottom" };
    return [{ type: "line", xref: "paper", x0: 0, x1: 1, y0: y, y1: y, line, label }];
  }

  curve(plot, against) {
    const name = plot.dataset.curve;
    const hint = plot.nextElementSibling;
    const least = name === "consensus" ? EQUAL : -Infinity;
    const known = this.columns.some((c) => c[name].some((v) => !Number.isNaN(v) && v > least));
    plot.hidden = !known;
    hint.hidden = known;
    if (!known) {
      hint.textContent =
        name === "consensus"
          ? "The workers' parameters were equal at every evaluation."
          : "No finite values were recorded.";
      return;
    }
    const percent = "percent" in plot.dataset;
    const decades = percent || name === "bleu" ? 0 : this.decades(name, least);
    const log = decades > 0.8;
    const traces = this.group.runs.flatMap((run, k) => this.traces(run, k, name, against, least, percent));
    Plotly.react(
      plot,
      traces,
      layout({
        height: name === this.group.metric ? 380 : 300,
        shapes: this.targetLine(name, log),
        hovermode: "closest",
        xaxis: axis({ title: { text: this.title(against) }, ...this.range(against) }),
        yaxis: axis({
          type: log ? "log" : "linear",
          exponentformat: "power",
          ...(log && decades <= 4 ? { tickformat: "~g" } : {}),
          ...(percent ? { tickformat: ".0%" } : {}),
          ...(log ? { dtick: decades > 2 ? Math.ceil(decades / 8) : "D2" } : {}),
        }),
      }),
      CONFIG
    );
  }

  traces(run, k, name, against, least, percent) {
    const columns = this.columns[k];
    const stroke = isDark() ? run.dark : run.light;
    const y = Array.from(columns[name], (v) => (Number.isNaN(v) || v < least ? null : v));
    const logX = this.range(against).type === "log";
    const format = percent ? ".2%" : ".4g";
    const unit = against === "seconds" ? " s" : against === "bytes" ? "B" : "";
    const number = against === "seconds" ? ".3f" : against === "bytes" ? ".3s" : ",.2~f";
    const common = {
      visible: !this.hidden.has(run.series),
      name: escapeText(run.name),
      meta: run.series,
      opacity: this.opacity(run.series),
    };
    const line = {
      ...common,
      type: "scatter",
      mode: columns.seconds.length < 4 ? "lines+markers" : "lines",
      // On a log axis, a point at 0 would extend the next value flat to the left edge.
      x: Array.from(columns[against], (v) => (logX && v <= 0 ? null : v)),
      y,
      line: { color: stroke, width: 2, dash: run.dash },
      hovertemplate: `%{y:${format}} at %{x:${number}}${unit}`,
    };
    const text = run.progress.faults.text;
    if (!text.length) return [line];
    const marks = {
      ...common,
      type: "scatter",
      mode: "markers",
      x: Array.from(unpack(run.progress.faults[against])),
      y: Array.from(unpack(run.progress.faults[name]), (v) => (v < least ? null : v)),
      text: text.map(escapeText),
      marker: { symbol: "x", size: 9, color: colour("bad") },
      hovertemplate: "%{text}",
    };
    return [line, marks];
  }

  title(against) {
    if (against === "seconds") return this.group.second_word;
    if (against === "epoch") return "epochs";
    return against === "samples" ? "samples processed by all workers" : "bytes sent";
  }

  /** Runs that end at very different times need a logarithmic axis. */
  range(against) {
    const format = against === "bytes" ? { tickformat: "~s", ticksuffix: "B" } : { tickformat: "~s" };
    if (against === "seconds" || against === "epoch") format.tickformat = "~g";
    const ends = this.visible.filter((c) => c[against].length > 2).map((c) => c[against].at(-1)).filter((end) => end > 0);
    if (Math.max(...ends) < 5 * Math.min(...ends)) return { rangemode: "tozero", ...format };
    return { type: "log", dtick: "D2", ...format };
  }

  /** Powers of ten that a curve spans; 0 if some of it is negative. */
  decades(name, least) {
    const all = this.visible.flatMap((c) => Array.from(c[name])).filter((v) => v > least);
    const values = all.filter((v) => v > 0);
    if (!values.length || all.some((v) => v < 0)) return 0;
    return Math.log10(Math.max(...values) / Math.min(...values));
  }
}
