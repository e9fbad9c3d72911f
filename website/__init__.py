"""Builds the documentation site: `python -m website`, or `make docs`.

It collects the pages, generates the method, API and command references from docstrings and
`--help`, and builds the site with Zensical (https://zensical.org). It needs no network, and any
warning fails the build. Search works only through a web server.

README.md is the home page, and docs/README.md defines the navigation. Text that only the site can
render, such as a `:::` directive, goes in a comment that starts with the line
`<!-- Only on the site:`. Notebooks are shown with their saved outputs, so run all cells before you
save one.

Some generated files are committed, and a test fails if they are stale:

    python -m website.reference      after you add or move a public name or a command, or change its
                                     summary; `api.py` lists the names
    python -m website.methods        after you add a method or change its docstring
    python -m website.studies NAME   after you edit a study's claims or text
    python -m website.front_page     after you change the README's example
"""
