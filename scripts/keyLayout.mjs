// Writes docs/internals/key-layout.md from the declarations of the tables.
//
//   node scripts/keyLayout.mjs          updates the document
//   node scripts/keyLayout.mjs --check  fails if the document is out of date
import { writeFileSync } from "node:fs"
import { TABLES } from "../src/internal/tools/admin/check/catalog.ts"
import { readText } from "./portable.mjs"

const DOCUMENT = "docs/internals/key-layout.md"
const MARKER = "<!-- npm run layout writes the rest of this document. -->"

const formatKey = ({ columns, name }) =>
  [...name.map((constant) => JSON.stringify(constant)), ...columns.map(({ label }) => `<${label}>`)].join(" ")

const formatSpace = (space) => [space.parent && formatSpace(space.parent), formatKey(space)].filter(Boolean).join(" ")

const formatRow = (table) => {
  const key = `${formatKey(table)}${table.value.isChunked ? " ..." : ""}`.trim()
  return `| ${key === "" ? "The prefix itself" : `\`${key}\``} | ${table.about} |`
}

const sections = [...Map.groupBy(TABLES, ({ space }) => formatSpace(space))]
  .sort(([a], [b]) => a < b ? -1 : 1)
  .map(([prefix, tables]) =>
    [
      `## ${tables[0].space.about}\n`,
      `These keys follow \`${prefix}\`.\n`,
      "| Key | Contents |",
      "| --- | --- |",
      ...tables.map(formatRow).sort()
    ].join("\n")
  )

const current = readText(DOCUMENT)
const text = `${current.split(MARKER)[0]}${MARKER}\n\n${sections.join("\n\n")}\n`
if (!process.argv.includes("--check")) writeFileSync(DOCUMENT, text)
else if (text !== current) {
  console.error(`${DOCUMENT} is out of date: run npm run layout`)
  process.exit(1)
}
