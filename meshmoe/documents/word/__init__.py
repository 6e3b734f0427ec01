"""Reads Word files (``.docx``): `package` opens their parts, and `text` writes what Word would show.

`numbering`, `fields`, `bindings`, `equations`, `charts` and `looks` each interpret one part of the markup.

The markup is read directly. mammoth and docx2python both lose labels such as "Article 3" and "3.1" and the Symbol font,
and both pass hidden text on.
"""
