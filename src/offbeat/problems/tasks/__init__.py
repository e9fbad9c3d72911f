"""Built-in problems for your own tables, image folders and text."""
