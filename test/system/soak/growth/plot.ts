/** Draws the samples of a growth soak as SVG, with one panel per figure. */
import type { Sample } from "./growth.ts"

const PANELS = [
  ["tableMegabytes", "Tables and indexes, MB"],
  ["buffersPerCall", "Buffers per call, including the work that it causes"],
  ["buffersPerCommit", "Buffers per commit"],
  ["heapMegabytes", "Heap of a replica, MB"]
] as const

const [WIDTH, LEFT, RIGHT, TOP] = [760, 64, 24, 44]
const [PANEL_HEIGHT, PLOT_HEIGHT] = [150, 96]

/** Returns the smallest round number that is not below `value`. */
const roundUp = (value: number): number => {
  const unit = 10 ** Math.floor(Math.log10(Math.max(1, value)))
  return Math.ceil(Math.max(1, value) / unit) * unit
}

const text = (x: number, y: number, content: string | number, style: string) =>
  `<text x="${x}" y="${y}" class="${style}">${content}</text>`

const drawPanel = (samples: ReadonlyArray<Sample>, [field, heading]: typeof PANELS[number], top: number) => {
  const [duration, max] = [samples.at(-1)!.seconds, roundUp(Math.max(...samples.map((sample) => sample[field])))]
  const x = (seconds: number) => Math.round(LEFT + (WIDTH - LEFT - RIGHT) * seconds / duration)
  const y = (value: number) => Math.round(top + 24 + PLOT_HEIGHT * (1 - value / max))
  const [heldFrom, heldTo] = [x(duration / 3), x(duration * 2 / 3)]
  return [
    text(LEFT, top + 14, heading, "heading"),
    `<rect x="${heldFrom}" y="${y(max)}" width="${heldTo - heldFrom}" height="${PLOT_HEIGHT}" class="held"/>`,
    ...[0, max / 2, max].flatMap((value) => [
      `<path d="M${LEFT} ${y(value)}H${x(duration)}" class="grid"/>`,
      text(LEFT - 8, y(value) + 4, value.toLocaleString("en"), "note end")
    ]),
    ...[0, 1, 2, 3].map((third) =>
      text(x(duration * third / 3), y(0) + 16, `${Number((duration * third / 180).toFixed(1))} min`, "note middle")
    ),
    `<polyline class="line" points="${samples.map((sample) => `${x(sample.seconds)},${y(sample[field])}`).join(" ")}"/>`
  ]
}

export const plot = (samples: ReadonlyArray<Sample>): string => {
  const height = TOP + PANELS.length * PANEL_HEIGHT
  const rate = Math.round(samples.reduce((total, { calls }) => total + calls, 0) / samples.at(-1)!.seconds)
  const title = `${rate} mixed calls per second on PostgreSQL. A snapshot is held in the shaded period.`
  return `<svg xmlns="http://www.w3.org/2000/svg" width="${WIDTH}" height="${height}" viewBox="0 0 ${WIDTH} ${height}" role="img">
<title>${title}</title>
<style>
text { font: 13px system-ui, sans-serif; fill: #1f2328 } .heading { font-weight: 600 } .note { fill: #59636e }
.end { text-anchor: end } .middle { text-anchor: middle } .page { fill: #fff; stroke: #d1d9e0 } .held { fill: #fff1c2 }
.grid { stroke: #d1d9e0 } .line { fill: none; stroke: #2563eb; stroke-width: 2 }
</style>
<rect x="0.5" y="0.5" width="${WIDTH - 1}" height="${height - 1}" rx="6" class="page"/>
${text(LEFT, 26, title, "heading")}
${PANELS.flatMap((panel, n) => drawPanel(samples, panel, TOP + n * PANEL_HEIGHT)).join("\n")}
</svg>
`
}
