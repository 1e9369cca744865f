/** Progress display for `copy`: a bar that is redrawn in place on a terminal, and otherwise one line per step. */
import * as Effect from "effect/Effect"
import { makeProgressLine, type OutputStream } from "../terminal/output.ts"
import type { CopyProgress } from "./copy.ts"

const BAR_CELLS = 30

/** The rows of a step while the total is unknown. Afterwards a step is 10%. */
const ROWS_PER_STEP = 1_000_000

const titles = {
  counting: "counting",
  resuming: "checking the copy",
  copying: "copying",
  reading: "verifying the source",
  verifying: "verifying the target"
}

const formatBytes = (bytes: number): string => {
  if (bytes >= 1e9) return `${(bytes / 1e9).toFixed(2)} GB`
  if (bytes >= 1e6) return `${(bytes / 1e6).toFixed(1)} MB`
  return `${bytes} B`
}

/** Formats one line of progress. */
const formatProgress = ({ bytes, phase, rows, totalRows }: CopyProgress): string => {
  const title = titles[phase].padEnd(titles.reading.length)
  const counts = `${rows.toLocaleString("en")} rows, ${formatBytes(bytes)}`
  if (totalRows === undefined) return `${title} ${counts}`
  const fraction = totalRows === 0 ? 1 : Math.min(1, rows / totalRows)
  const cells = Math.floor(fraction * BAR_CELLS)
  const bar = "#".repeat(cells) + "-".repeat(BAR_CELLS - cells)
  return `${title} [${bar}] ${String(Math.floor(fraction * 100)).padStart(3)} %  ${counts}`
}

/** Creates a progress display that writes to a stream. */
export const make = (stream: OutputStream) => {
  const line = makeProgressLine(stream)
  let last = ""
  const show = Effect.fnUntraced(function*(progress: CopyProgress) {
    const { phase, rows, totalRows } = progress
    const steps = Math.floor(totalRows === undefined ? rows / ROWS_PER_STEP : rows / totalRows * 10)
    const step = stream.isTTY === true ? phase : `${phase} ${steps}`
    const isNewStep = step !== last
    last = step
    if (isNewStep) yield* line.keep
    if (stream.isTTY === true) line.show(formatProgress(progress), isNewStep || rows === totalRows)
    else if (isNewStep) stream.write(`${formatProgress(progress)}\n`)
  })
  return { show, end: line.keep }
}
