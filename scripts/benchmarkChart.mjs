// Draws the README's chart from the tables for PostgreSQL in docs/reference/benchmarks.md.
//
//   node scripts/benchmarkChart.mjs           writes docs/images/benchmark.svg
//   node scripts/benchmarkChart.mjs --check   fails if that file is out of date
import { writeFileSync } from "node:fs"
import { readText } from "./portable.mjs"

const SOURCE = new URL("../docs/reference/benchmarks.md", import.meta.url)
const TARGET = new URL("../docs/images/benchmark.svg", import.meta.url)

const LABEL_WIDTH = 250
const BAR_WIDTH = 120
const PANEL_WIDTH = LABEL_WIDTH + BAR_WIDTH + 64
const ROW_HEIGHT = 24
const MARGIN = 16

const tables = readText(SOURCE).match(/^(?:\|.*\n)+/gm)
  .map((table) => table.trim().split("\n").map((line) => line.split("|").slice(1).map((cell) => cell.trim())))

/** Returns a function that reads a cell of the first table whose header begins with a match of `title`. */
const cellsOf = (title) => (name, column) => {
  const rows = tables.find(([header]) => title.test(header[0]))
  const cell = rows?.find((row) => row[0] === name)?.[rows[0].indexOf(column)]
  if (!cell) throw new Error(`docs/reference/benchmarks.md has no figure for ${title}, ${name}, ${column}`)
  return cell
}

/** `figure` is a number as the page prints it. `style` is the class of the bar. */
const bar = (label, figure, style = "own") => ({ label, figure, style, value: Number(figure.replaceAll(",", "")) })

const FEATURES = [
  "plain",
  "claims a unique key",
  "sets a timer",
  "adds a job",
  "starts a workflow",
  "uses four features",
  "calls one common server with `callTx`"
]

const featurePanel = (load) => {
  const cell = cellsOf(new RegExp(`^PostgreSQL \\d+: ${load}$`))
  const bars = FEATURES.map((name) => bar(name.replaceAll("`", ""), cell(name, "Calls per second")))
  return { heading: `${load}: calls per second`, bars }
}

const tpcb = cellsOf(/^PostgreSQL \d+: TPC-B$/)
const calls = cellsOf(/^PostgreSQL \d+$/)
const latency = (name) => /\(([\d.,]+) \//.exec(calls(name, "1 caller"))[1]

const PANEL_ROWS = [
  [featurePanel("64 callers, 1 server"), featurePanel("256 callers, 1,000 servers")],
  [
    {
      heading: "TPC-B: transactions per second",
      bars: ["1 branch", "10 branches"].flatMap((size) => [
        bar(`effect-dgen, ${size}`, tpcb(size, "Calls per second")),
        bar(`pgbench, ${size}`, tpcb(size, "`pgbench`"), "other")
      ])
    },
    {
      heading: "One plain call: median in ms (shorter is better)",
      bars: [
        bar("effect-dgen, 2 replicas", latency("`2x`")),
        bar("effect-dgen, 4 replicas", latency("`4x`")),
        bar("Hand-written SQL", latency("hand-written SQL"), "other"),
        bar("Restate (own storage)", latency("Restate"), "other")
      ]
    }
  ]
]

const text = (x, y, content, style = "label") => `<text x="${x}" y="${y}" class="${style}">${content}</text>`

const drawPanel = ({ bars, heading }, x, top) => [
  text(x, top + 14, heading, "heading"),
  ...bars.flatMap(({ figure, label, style, value }, row) => {
    const y = top + (row + 1) * ROW_HEIGHT
    const width = Math.max(1, Math.round(BAR_WIDTH * value / Math.max(...bars.map((other) => other.value))))
    return [
      text(x, y + 13, label),
      `<rect x="${x + LABEL_WIDTH}" y="${y}" width="${width}" height="16" class="${style}"/>`,
      text(x + LABEL_WIDTH + width + 6, y + 13, figure)
    ]
  })
]

const WIDTH = MARGIN + 2 * PANEL_WIDTH
const panels = []
let height = 62
for (const row of PANEL_ROWS) {
  panels.push(...row.flatMap((panel, column) => drawPanel(panel, MARGIN + column * PANEL_WIDTH, height)))
  height += (row[0].bars.length + 1) * ROW_HEIGHT + MARGIN
}

// The chart has its own background, so it stays readable if a page's theme differs from the system's.
const title = "Durable calls on PostgreSQL, by what the handler does"
const svg =
  `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${height}" viewBox="0 0 ${WIDTH} ${height}" role="img">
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
      `<rect x="0.5" y="0.5" width="${WIDTH - 1}" height="${height - 1}" rx="6" class="page"/>`,
      text(MARGIN, 26, title, "title"),
      text(MARGIN, 45, "Two replicas and the database share two cores. Each panel has its own scale.", "note"),
      ...panels
    ].join("\n")
  }
</svg>
`

if (!process.argv.includes("--check")) writeFileSync(TARGET, svg)
else if (readText(TARGET) !== svg) {
  console.error(
    "docs/images/benchmark.svg does not match docs/reference/benchmarks.md. Run node scripts/benchmarkChart.mjs."
  )
  process.exitCode = 1
}
