/** Draws the samples of a growth soak as SVG, with one panel per figure. */
import { drawPlot } from "../../../support/plot.ts"
import type { Sample } from "./growth.ts"

const PANELS = [
  ["tableMegabytes", "Tables and indexes, MB"],
  ["buffersPerCall", "Buffers per call, including the work that it causes"],
  ["buffersPerCommit", "Buffers per commit"],
  ["heapMegabytes", "Heap of a replica, MB"]
] as const

export const plot = (samples: ReadonlyArray<Sample>): string => {
  const rate = Math.round(samples.reduce((total, { calls }) => total + calls, 0) / samples.at(-1)!.seconds)
  return drawPlot({
    title: `${rate} mixed calls per second on PostgreSQL. A snapshot is held in the shaded period.`,
    times: samples.map(({ seconds }) => seconds / 60),
    unit: "min",
    parts: 3,
    shadedPart: 1,
    panels: PANELS.map(([field, heading]) => ({ heading, lines: [{ values: samples.map((sample) => sample[field]) }] }))
  })
}
