"""Charts and tables as data, and their renderers: Matplotlib, Plotly, LaTeX and HTML.

Start with `model.py`.
"""
