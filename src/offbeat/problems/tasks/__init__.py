"""Built-in problems for your own tables, image folders and text.

Start with `tabular.py`.
"""
