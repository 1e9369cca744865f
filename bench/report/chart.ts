/** Draws the README's chart, with a line of two panels for each case. It has its own background, so it is legible on any page. */
import type { CaseResult, Row } from "../support/benchmark.ts"
import { formatNumber, median } from "../support/statistics.ts"
import { compare, compareCosts, costsOf, formatRatio, isOurs, ratesOf } from "./comparison.ts"

const WIDTH = 860
const MARGIN = 24
const PANEL_WIDTH = 386
const LABEL_WIDTH = 198
const BAR_WIDTH = 136
const ROW_HEIGHT = 22
const HEADING_HEIGHT = 38

const STYLE = `
text { font-family: system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; font-size: 12px }
.title { font-size: 17px } .heading { font-size: 14px } .title, .heading, .strong { font-weight: 600 } .end { text-anchor: end }
.card { fill: #ffffff; stroke: #d1d9e0 } .rule { stroke: #d1d9e0 } .range { stroke: #1f2328 }
text { fill: #1f2328 } .muted { fill: #59636e } .other { fill: #c4ccd4 }
.faster { fill: #168a5c } .level { fill: #3b74e0 } .slower { fill: #cc5510 }
@media (prefers-color-scheme: dark) {
.card { fill: #0d1117; stroke: #30363d } .rule { stroke: #30363d } .range { stroke: #f0f6fc }
text { fill: #f0f6fc } .muted { fill: #9198a1 } .other { fill: #454d57 }
.faster { fill: #35b980 } .level { fill: #6ba1f7 } .slower { fill: #f0883e }
}`

const SYMBOLS = { faster: "▲", level: "●", slower: "▼" }

const text = (x: number, y: number, classes: string, content: string) =>
  `<text x="${x}" y="${y}" class="${classes}">${content}</text>`

/** What one panel shows. `verdict` gives the colour of effect-dgen's bar and of the badge. */
interface Panel {
  readonly heading: string
  readonly badge: string
  readonly verdict: keyof typeof SYMBOLS
  readonly valuesOf: (row: Row) => ReadonlyArray<number>
}

const ratePanel = (result: CaseResult): Panel => {
  const [best] = compare(result)
  const verdict = best?.verdict ?? "level"
  const badge = best === undefined ? "" : `${SYMBOLS[verdict]} ${verdict}, ${formatRatio(best.ratio)}`
  return { heading: result.title, badge, verdict, valuesOf: ratesOf }
}

const cpuPanel = (result: CaseResult): Panel => {
  const valuesOf = (row: Row) => costsOf(row, "databaseMicros")
  const heading = "Database CPU per operation, µs"
  const [best] = compareCosts(result, "databaseMicros")
  if (best === undefined) return { heading, badge: "", verdict: "level", valuesOf }
  const word = { faster: "less", level: "level", slower: "more" }[best.verdict]
  return {
    heading,
    badge: `${SYMBOLS[best.verdict]} ${word}, ${formatRatio(best.ratio)}`,
    verdict: best.verdict,
    valuesOf
  }
}

const drawRow = (row: Row, y: number, highest: number, { valuesOf, verdict }: Panel): Array<string> => {
  const font = isOurs(row) ? "strong" : "muted"
  const label = text(0, y + 12, font, row.contender)
  if (row.error !== undefined) return [label, text(LABEL_WIDTH, y + 12, "muted", "The run failed")]
  const values = valuesOf(row)
  if (values.length === 0) return [label, text(LABEL_WIDTH, y + 12, "muted", "Not measured")]
  const widthOf = (value: number) => Math.ceil(BAR_WIDTH * value / highest)
  const [from, to] = [LABEL_WIDTH + widthOf(Math.min(...values)), LABEL_WIDTH + widthOf(Math.max(...values))]
  const fill = isOurs(row) ? verdict : "other"
  return [
    label,
    `<rect x="${LABEL_WIDTH}" y="${y}" width="${widthOf(median(values))}" height="15" rx="2" class="${fill}"/>`,
    `<path d="M${from} ${y + 7.5}H${to}" class="range"/>`,
    text(to + 6, y + 12, font, formatNumber(median(values)))
  ]
}

const drawPanel = (rows: ReadonlyArray<Row>, panel: Panel, x: number, y: number): Array<string> => {
  const highest = Math.max(...rows.flatMap(panel.valuesOf))
  return [
    `<g transform="translate(${x} ${y})">`,
    `<path d="M0 0.5H${PANEL_WIDTH}" class="rule"/>`,
    text(0, 24, "heading", panel.heading),
    text(PANEL_WIDTH, 24, `heading end ${panel.verdict}`, panel.badge),
    ...rows.flatMap((row, index) => drawRow(row, HEADING_HEIGHT + index * ROW_HEIGHT, highest, panel)),
    "</g>"
  ]
}

export const drawChart = (cases: ReadonlyArray<CaseResult>, footnotes: ReadonlyArray<string>): string => {
  const parts = [
    text(MARGIN, 36, "title", "Durable operations per second, and what each costs PostgreSQL"),
    text(
      MARGIN,
      56,
      "muted",
      "Each verdict compares effect-dgen with the best alternative of its panel. Bars show the median, and lines the range."
    )
  ]
  let y = 72
  for (const result of cases) {
    parts.push(
      ...drawPanel(result.rows, ratePanel(result), MARGIN, y),
      ...drawPanel(result.rows, cpuPanel(result), WIDTH - MARGIN - PANEL_WIDTH, y)
    )
    y += HEADING_HEIGHT + ROW_HEIGHT * result.rows.length + 10
  }
  parts.push(...footnotes.map((footnote, line) => text(MARGIN, y + 12 + 18 * line, "muted", footnote)))
  const height = y + 18 * footnotes.length + 14
  return [
    `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${height}" viewBox="0 0 ${WIDTH} ${height}" role="img">`,
    "<title>Operations per second and database CPU time of effect-dgen and its alternatives</title>",
    `<style>${STYLE}</style>`,
    `<rect x="0.5" y="0.5" width="${WIDTH - 1}" height="${height - 1}" rx="8" class="card"/>`,
    ...parts,
    "</svg>\n"
  ].join("\n")
}
