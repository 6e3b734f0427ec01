"""Writes one page with two columns, a table and Chinese text into ``files/``, with several producers.

It needs LibreOffice, Chromium, the font WenQuanYi Micro Hei, and ``pip install reportlab python-docx pypdf``.
"""

import subprocess
import tempfile
from pathlib import Path

FILES = Path(__file__).with_name("files")
FONT = "WenQuanYi Micro Hei"

TITLE = "Annual report"
LEFT = (
    "The left column begins here and runs over several lines, so that a reader who goes straight across would mix it "
    "up."
)
RIGHT = "The right column follows the left one, although its first line stands beside the first line of the other."
TABLE = [["City", "Nodes", "Memory"], ["Brno", "3", "48 GiB"], ["北京", "12", "1 TiB"]]
CHINESE = "一个大模型可以在几台机器上运行，而且不需要主节点。"


def _chromium(directory):
    rows = "".join("<tr>" + "".join(f"<td>{cell}" for cell in row) for row in TABLE)
    columns = f'<div style="columns: 2"><p style="break-after: column; margin: 0">{LEFT}<p>{RIGHT}</div>'
    page = directory / "page.html"
    body = f"<p>{TITLE}</p>{columns}<table border cellpadding=8>{rows}</table><p>{CHINESE}"
    page.write_text(f"<meta charset=utf-8><title>Report</title><body style=\"font-family: '{FONT}'\">{body}")
    options = ["--headless", "--no-sandbox", "--no-pdf-header-footer", "--host-resolver-rules=MAP * ~NOTFOUND"]
    subprocess.run(["chromium", *options, f"--print-to-pdf={FILES}/chromium.pdf", page], check=True)


def _libreoffice(directory):
    import docx
    from docx.enum.section import WD_SECTION
    from docx.enum.text import WD_BREAK
    from docx.oxml.ns import qn

    def begin_section(columns):
        section = document.add_section(WD_SECTION.CONTINUOUS)
        section._sectPr.xpath("./w:cols")[0].set(qn("w:num"), str(columns))

    document = docx.Document()
    document.styles["Normal"].font.name = FONT
    document.add_heading(TITLE)
    begin_section(2)
    document.add_paragraph(LEFT).add_run().add_break(WD_BREAK.COLUMN)
    document.add_paragraph(RIGHT)
    begin_section(1)
    for row, texts in zip(document.add_table(3, 3).rows, TABLE, strict=True):
        for cell, text in zip(row.cells, texts, strict=True):
            cell.text = text
    document.add_paragraph(CHINESE)
    document.save(directory / "libreoffice.docx")
    for kind in ("pdf", "docx:MS Word 2007 XML"):
        subprocess.run(["soffice", "--convert-to", kind, "--outdir", FILES, directory / "libreoffice.docx"], check=True)


def _reportlab():
    import pypdf
    from reportlab import platypus
    from reportlab.lib.styles import ParagraphStyle
    from reportlab.pdfbase import cidfonts, pdfmetrics
    from reportlab.pdfgen.canvas import Canvas

    pdfmetrics.registerFont(cidfonts.UnicodeCIDFont("STSong-Light"))  # not embedded, as in many Chinese files
    chinese = ParagraphStyle("chinese", fontName="STSong-Light")
    columns = platypus.BalancedColumns([platypus.Paragraph(LEFT), platypus.Paragraph(RIGHT)], needed=20)
    table = platypus.Table(TABLE, style=[("FONTNAME", (0, 0), (-1, -1), "STSong-Light")])
    story = [platypus.Paragraph(TITLE), columns, table, platypus.Paragraph(CHINESE, chinese)]
    platypus.SimpleDocTemplate(str(FILES / "reportlab.pdf")).build(story)
    locked = pypdf.PdfWriter(clone_from=FILES / "reportlab.pdf")
    locked.encrypt("secret")
    locked.write(FILES / "encrypted.pdf")
    form = Canvas(str(FILES / "form.pdf"))
    form.drawString(50, 700, "Name:")
    form.acroForm.textfield(name="name", value="Ada Lovelace", x=100, y=690)
    form.showPage()
    form.showPage()
    form.save()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        _chromium(Path(temporary))
        _libreoffice(Path(temporary))
    _reportlab()
