// Lists the sections that contain every word of the query, best match first.
// SECTIONS comes from search.py. Stemmer and stopwords come from Sphinx's language_data.js.
"use strict";

const RESULTS_MAX = 40;
const EXCERPT_WORDS = 36;
const stemmer = new Stemmer();
const knownStems = new Map();

function wordsOf(text) {
  return text.toLowerCase().match(/[a-z0-9]+/g) ?? [];
}

function stemOf(word) {
  if (!knownStems.has(word)) knownStems.set(word, stemmer.stemWord(word));
  return knownStems.get(word);
}

function stemsOf(text) {
  return wordsOf(text).map(stemOf);
}

// Returns 0 if a term is missing. Headings count most, then the exact phrase, then repetitions.
function scoreOf(section, terms, phrase) {
  const heading = stemsOf(section.heading);
  const all = [...stemsOf(section.page), ...heading, ...stemsOf(section.text)];
  let score = ` ${all.join(" ")} `.includes(` ${phrase} `) ? 2 * terms.length : 0;
  for (const term of terms) {
    const count = all.filter((stem) => stem === term).length;
    if (count === 0) return 0;
    score += count / (count + 1 + all.length / 200);
    if (heading.includes(term)) score += 2;
  }
  return section.isForUsers ? score : score / 2;
}

function element(tag, ...children) {
  const created = document.createElement(tag);
  created.append(...children);
  return created;
}

// Returns the first passage with the most terms, and highlights the terms.
function excerptOf(text, terms) {
  const words = text.split(" ");
  const hits = words.map((word) => stemsOf(word).filter((stem) => terms.includes(stem)));
  const counts = hits.map((_, at) => new Set(hits.slice(at, at + EXCERPT_WORDS / 2).flat()).size);
  const start = counts.indexOf(Math.max(...counts));
  const end = start + EXCERPT_WORDS;
  const parts = words.slice(start, end).flatMap((word, at) => [hits[start + at].length ? element("strong", word) : word, " "]);
  return element("p", start > 0 ? "... " : "", ...parts, end < words.length ? "..." : "");
}

function showResults(query) {
  const ignored = new Set(stopwords);
  ignored.delete("will"); // an MQTT term
  const terms = wordsOf(query).filter((word) => !ignored.has(word)).map(stemOf);
  const phrase = stemsOf(query).join(" ");
  const found = SECTIONS.map((section) => ({ ...section, score: scoreOf(section, terms, phrase) }))
    .filter(({ score }) => score > 0)
    .sort((a, b) => b.score - a.score);
  for (const { url, page, heading, text } of found.slice(0, RESULTS_MAX)) {
    const link = element("a", page === heading ? page : `${page} > ${heading}`);
    link.href = url;
    document.getElementById("search-results").append(element("li", link, excerptOf(text, terms)));
  }
  const shown = found.length > RESULTS_MAX ? ` The best ${RESULTS_MAX} are shown.` : "";
  document.getElementById("search-summary").textContent = `Sections that match "${query}": ${found.length}.${shown}`;
  document.querySelector("input[name=q]").value = query;
}

showResults(new URLSearchParams(location.search).get("q") ?? "");
