"use strict";

/** Sorts a table by the clicked column. Missing values stay last in both directions. */
function makeSortable(table) {
  const body = table.tBodies[0];
  const ranked = [...body.rows];
  const headers = [...table.tHead.rows[0].cells];
  headers.forEach((header, column) => {
    header.querySelector("button").addEventListener("click", () => {
      const sign = header.getAttribute("aria-sort") === "ascending" ? -1 : 1;
      for (const other of headers) other.removeAttribute("aria-sort");
      header.setAttribute("aria-sort", sign > 0 ? "ascending" : "descending");
      const compare = (...rows) => {
        const [a, b] = rows.map((row) => row.cells[column].dataset.value);
        if (column === 0) return sign * a.localeCompare(b, "en", { numeric: true });
        return isNaN(a) || isNaN(b) ? isNaN(a) - isNaN(b) : sign * (a - b);
      };
      body.append(...[...ranked].sort(compare));
    });
  });
}
