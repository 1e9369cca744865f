/** Returns the median. For an even count, returns the higher of the two middle values. */
export const median = (values: ReadonlyArray<number>): number => values.toSorted((a, b) => a - b)[values.length >> 1]!
