// Gives each table cell the heading of its column, which tables.css shows on a narrow screen.
document.addEventListener("DOMContentLoaded", () => {
  for (const table of document.querySelectorAll("table.docutils:has(thead)")) {
    const headings = table.tHead.rows[0].cells;
    for (const text of table.querySelectorAll("td > p")) {
      text.dataset.heading = headings[text.parentElement.cellIndex].textContent.trim();
    }
    table.classList.add("cards");
  }
});
