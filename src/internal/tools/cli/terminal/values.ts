/**
 * Turns the results of admin operations into text for the CLI, so that all commands print stored values, times and
 * counts alike. The values are already redacted.
 */
import * as Clock from "effect/Clock"
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { formatCount, formatTime } from "../../admin/display/format.ts"
import { formatJson } from "../../admin/display/tupleSyntax.ts"
import type { Value } from "../../admin/display/values.ts"
import type { Cell } from "../../admin/operation/operation.ts"
import { CurrentOutput, formatTable, write, writeJsonLines } from "./output.ts"

/** Formats a value on one line. */
export const formatValueInline = (value: Value | undefined): string => {
  if (value === undefined) return ""
  switch (value._tag) {
    case "Shown":
      return formatJson(value.value)
    case "Hidden":
      return "(hidden)"
    case "Unreadable":
      return `(unreadable: ${value.problem})`
    case "TooLarge":
      return `(${value.bytes.toLocaleString("en")} bytes)`
  }
}

/** Formats a value on several lines, and notes if it is truncated or why it is hidden. */
export const formatValueBlock = (value: Value): string => {
  if (value._tag === "Shown") return `${formatJson(value.value, 2)}${value.isTruncated ? "\n(truncated)" : ""}`
  if (value._tag === "TooLarge") {
    return `(${
      value.bytes.toLocaleString("en")
    } bytes: \`get --full\` shows all, and \`servers state\` shows a state in parts)`
  }
  return value._tag === "Hidden" ? `(hidden: ${value.reason})` : formatValueInline(value)
}

const formatCell = (cell: Cell): string | number | undefined => {
  if (typeof cell === "boolean") return cell ? "yes" : "no"
  if (typeof cell !== "object") return cell
  if (DateTime.isDateTime(cell)) return formatTime(cell)
  if ("count" in cell) return formatCount(cell)
  return "text" in cell ? cell.text : formatValueInline(cell)
}

/** Writes rows as a table with the cells that `columns` returns, or as one JSON object per line. */
export const writeTable = Effect.fnUntraced(function*<Row>(
  rows: ReadonlyArray<Row>,
  columns: (row: Row, nowMillis: number) => Readonly<Record<string, Cell>>,
  { full = false, json = false }: { readonly full?: boolean; readonly json?: boolean } = {}
) {
  if (json || rows.length === 0) return yield* writeJsonLines(rows)
  const { out } = yield* CurrentOutput
  const now = yield* Clock.currentTimeMillis
  const cells = rows.map((row) => columns(row, now))
  const titles = [...new Set(cells.flatMap(Object.keys))]
  const width = out.isTTY === true && !full ? out.columns : undefined
  const lines = formatTable(cells, titles.map((title) => [title, (row) => formatCell(row[title])]), width)
  yield* write(`${lines.join("\n")}\n`)
})
