/** Draws time series as SVG, in panels above each other. */

export interface Panel {
  readonly heading: string
  /** At most three. A line with a name is in the legend. */
  readonly lines: ReadonlyArray<{ readonly name?: string; readonly values: ReadonlyArray<number> }>
}

export interface Plot {
  readonly title: string
  /** The time of each value, in `unit`. */
  readonly times: ReadonlyArray<number>
  readonly unit: string
  /** The number of equal parts of the time axis. */
  readonly parts: number
  readonly shadedPart?: number
  readonly panels: ReadonlyArray<Panel>
}

const [WIDTH, LEFT, RIGHT, TOP] = [760, 64, 24, 44]
const [PANEL_HEIGHT, PLOT_HEIGHT, LEGEND_WIDTH] = [150, 96, 130]
const STROKES = [`stroke="#2563eb"`, `stroke="#59636e" stroke-dasharray="5 3"`, `stroke="#d1242f"`]

/** Returns the smallest round number that is not below `value`. */
const roundUp = (value: number): number => {
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, value)))
  return Math.ceil(Math.max(1, value) / unit) * unit
}

const text = (x: number, y: number, content: string, style: string) =>
  `<text x="${x}" y="${y}" class="${style}">${content}</text>`

const drawLegend = ({ lines }: Panel, top: number) =>
  lines.flatMap(({ name }, index) => {
    const left = WIDTH - RIGHT - LEGEND_WIDTH * (lines.length - index)
    const sample = `<path d="M${left} ${top + 10}h21" class="line" ${STROKES[index]}/>`
    return name === undefined ? [] : [sample, text(left + 26, top + 14, name, "note")]
  })

const drawPanel = ({ parts, shadedPart, times, unit }: Plot, panel: Panel, top: number) => {
  const [duration, max] = [times.at(-1)!, roundUp(Math.max(...panel.lines.flatMap(({ values }) => values)))]
  const x = (time: number) => Math.round(LEFT + (WIDTH - LEFT - RIGHT) * time / duration)
  const y = (value: number) => Math.round(top + 24 + PLOT_HEIGHT * (1 - value / max))
  const ticks = Array.from({ length: parts + 1 }, (_, part) => duration * part / parts)
  const shade = (part: number) =>
    `<path d="M${x(ticks[part]!)} ${y(0)}V${y(max)}H${x(ticks[part + 1]!)}V${y(0)}" class="shade"/>`
  return [
    text(LEFT, top + 14, panel.heading, "heading"),
    ...drawLegend(panel, top),
    ...shadedPart === undefined ? [] : [shade(shadedPart)],
    ...[0, max / 2, max].flatMap((value) => [
      `<path d="M${LEFT} ${y(value)}H${x(duration)}" class="grid"/>`,
      text(LEFT - 8, y(value) + 4, value.toLocaleString("en"), "note end")
    ]),
    ...ticks.map((time) => text(x(time), y(0) + 16, `${Number(time.toFixed(1))} ${unit}`, "note middle")),
    ...panel.lines.map(({ values }, index) => {
      const points = values.map((value, n) => `${x(times[n]!)},${y(value)}`).join(" ")
      return `<polyline class="line" ${STROKES[index]} points="${points}"/>`
    })
  ]
}

export const drawPlot = (plot: Plot): string => {
  const height = TOP + plot.panels.length * PANEL_HEIGHT
  return `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${height}" viewBox="0 0 ${WIDTH} ${height}" role="img">
<title>${plot.title}</title>
<style>
text { font: 13px system-ui, sans-serif; fill: #1f2328 } .heading { font-weight: 600 } .note { fill: #59636e }
.end { text-anchor: end } .middle { text-anchor: middle } .page { fill: #fff; stroke: #d1d9e0 } .shade { fill: #fff1c2 }
.grid { stroke: #d1d9e0 } .line { fill: none; stroke-width: 2 }
</style>
<rect x="0.5" y="0.5" width="${WIDTH - 1}" height="${height - 1}" rx="6" class="page"/>
${text(LEFT, 26, plot.title, "heading")}
${plot.panels.flatMap((panel, n) => drawPanel(plot, panel, TOP + n * PANEL_HEIGHT)).join("\n")}
</svg>
`
}
