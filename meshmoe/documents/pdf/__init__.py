"""Reads PDFs, which store only the positions of glyphs and lines.

PDFium parses and renders a page. `graphics` finds its rules and images, `annotations` its form fields and comments, and
`words` the words, of which `visibility` keeps those that show. `ruled_tables` and `layout` arrange them in reading
order, with the help of `lines`, `overlays` and `fractions`. `doubts` finds what they cannot tell, and `text` joins the
pages.
"""
