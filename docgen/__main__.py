"""Rewrites the reference pages that are out of date."""

from docgen.pages import outdated

for page, text in outdated().items():
    page.write_text(text)
    print(f"wrote {page}")
