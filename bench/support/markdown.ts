/** Formats figures and tables for `docs/reference/benchmarks.md`. */

export const formatNumber = (value: number, digits = 0): string =>
  value.toLocaleString("en-US", { minimumFractionDigits: digits, maximumFractionDigits: digits })

export type Bound = readonly ["at least" | "at most", number]

/** Formats a figure that has a target, and marks it if the target is missed. `NaN` is an empty cell. */
export const formatAgainst = (value: number, [relation, limit]: Bound): string => {
  const isMet = relation === "at least" ? value >= limit : value <= limit
  return Number.isNaN(value) ? "" : isMet ? formatNumber(value, 2) : `**${formatNumber(value, 2)}** (missed)`
}

/** Returns one table, or none if there are no lines. The first `textColumns` columns are aligned left, the others right. */
export const table = (
  header: ReadonlyArray<string>,
  textColumns: number,
  lines: ReadonlyArray<ReadonlyArray<string>>
): Array<string> =>
  lines.length === 0 ? [] : [
    [header, header.map((_, column) => column < textColumns ? "---" : "---:"), ...lines]
      .map((cells) => `|${cells.map((cell) => cell === "" ? " " : ` ${cell} `).join("|")}|`).join("\n")
  ]
