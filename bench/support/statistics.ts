export const sum = (values: ReadonlyArray<number>): number => values.reduce((total, value) => total + value, 0)

/** Returns `undefined` if there are no values. */
export const percentile = (values: ReadonlyArray<number>, share: number): number | undefined =>
  Float64Array.from(values).sort()[Math.floor(share * values.length)]

export const median = (values: ReadonlyArray<number>): number => {
  const sorted = Float64Array.from(values).sort()
  const middle = (sorted.length - 1) / 2
  return (sorted[Math.floor(middle)]! + sorted[Math.ceil(middle)]!) / 2
}

/** Rounds to three significant digits, which is more than two runs agree on. */
export const formatNumber = (value: number): string => value.toLocaleString("en-US", { maximumSignificantDigits: 3 })
