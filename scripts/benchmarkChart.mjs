// Draws the README's chart from the first table of calls on PostgreSQL in docs/reference/benchmarks.md.
//
//   node scripts/benchmarkChart.mjs           writes docs/images/benchmark.svg
//   node scripts/benchmarkChart.mjs --check   fails if that file is out of date
import { readFileSync, writeFileSync } from "node:fs"

const SOURCE = new URL("../docs/reference/benchmarks.md", import.meta.url)
const TARGET = new URL("../docs/images/benchmark.svg", import.meta.url)

/** The name of each row in the table, its label in the chart, and the class of its bar. */
const ROWS = [
  ["`1x`", "effect-dgen, 1 process", "own"],
  ["`1+1`", "effect-dgen, caller + host", "own"],
  ["`2x`", "effect-dgen, 2 replicas", "own"],
  ["`4x`", "effect-dgen, 4 replicas", "own"],
  ["hand-written SQL", "Hand-written SQL", "other"],
  ["Restate", "Restate (own storage)", "other"]
]
const COLUMNS = [1, 2, 3]

const LEFT = 196
const TOP = 84
const PANEL_WIDTH = 216
const BAR_WIDTH = 146
const ROW_HEIGHT = 28
const WIDTH = LEFT + COLUMNS.length * PANEL_WIDTH
const HEIGHT = TOP + ROWS.length * ROW_HEIGHT + 12

const table = /^\| PostgreSQL \d+ \|.*\n(?:\|.*\n)+/m.exec(readFileSync(SOURCE, "utf8"))[0]
const [header, ...cells] = table.trim().split("\n").map((line) => line.split("|").slice(1).map((cell) => cell.trim()))

const rateOf = (name, column) => {
  const rate = Number.parseInt(cells.find((row) => row[0] === name)?.[column].replaceAll(",", ""))
  if (Number.isNaN(rate)) throw new Error(`docs/reference/benchmarks.md has no figure for ${name}, ${header[column]}`)
  return rate
}

const text = (x, y, content, style = "label") => `<text x="${x}" y="${y}" class="${style}">${content}</text>`

const panel = (column, index) => {
  const x = LEFT + index * PANEL_WIDTH
  const rates = ROWS.map(([name]) => rateOf(name, column))
  const bars = rates.flatMap((rate, row) => {
    const y = TOP + row * ROW_HEIGHT
    const width = Math.max(1, Math.round(BAR_WIDTH * rate / Math.max(...rates)))
    return [
      `<rect x="${x}" y="${y}" width="${width}" height="18" class="${ROWS[row][2]}"/>`,
      text(x + width + 6, y + 14, rate.toLocaleString("en-US"))
    ]
  })
  return [text(x, TOP - 12, header[column], "heading"), ...bars]
}

// The chart has its own background, so it stays readable if a page's theme differs from the system's.
const title = `Durable calls per second on ${header[0]}`
const svg =
  `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${HEIGHT}" viewBox="0 0 ${WIDTH} ${HEIGHT}" role="img">
<title>${title}</title>
<style>
text { font: 13px system-ui, sans-serif; fill: #1f2328 }
.heading { font-weight: 600 } .title { font-size: 16px; font-weight: 600 } .note { fill: #59636e }
.page { fill: #fff; stroke: #d1d9e0 } .own { fill: #2563eb } .other { fill: #8c959f }
@media (prefers-color-scheme: dark) {
text { fill: #e6edf3 } .note { fill: #9198a1 } .page { fill: #0d1117; stroke: #3d444d } .own { fill: #58a6ff }
}
</style>
${
    [
      `<rect x="0.5" y="0.5" width="${WIDTH - 1}" height="${HEIGHT - 1}" rx="6" class="page"/>`,
      text(16, 26, title, "title"),
      text(16, 45, "Longer is better. Each panel has its own scale.", "note"),
      ...ROWS.map(([, label], row) => text(16, TOP + row * ROW_HEIGHT + 14, label)),
      ...COLUMNS.flatMap(panel)
    ].join("\n")
  }
</svg>
`

if (!process.argv.includes("--check")) writeFileSync(TARGET, svg)
else if (readFileSync(TARGET, "utf8") !== svg) {
  console.error(
    "docs/images/benchmark.svg does not match docs/reference/benchmarks.md. Run node scripts/benchmarkChart.mjs."
  )
  process.exitCode = 1
}
