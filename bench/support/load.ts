/** What runs in a measured process. Its module exports `start`, which takes the settings and returns a `Participant`. */

export interface Tally {
  readonly completed: number
  /** A failed operation may have taken effect. */
  readonly failures: number
  readonly seconds: number
  /** In milliseconds. */
  readonly latencies: ReadonlyArray<number>
  /** The writes that were sent to the store, if the participant counts them. */
  readonly writes?: number
}

export interface Participant {
  readonly run: (seconds: number) => Promise<Tally>
  /** Counts the operations of all processes in the store, once for each kind of record that an operation changes. */
  readonly countStored: () => Promise<Record<string, number>>
}

export const inParallel = (count: number, task: () => Promise<void>) => Promise.all(Array.from({ length: count }, task))

/** Each caller waits for its reply before it calls again. The measured time includes the wait for the last replies. */
export const closedLoop = (callers: number, call: () => Promise<unknown>): Participant["run"] => async (seconds) => {
  const startedAt = performance.now()
  const latencies: Array<number> = []
  let failures = 0
  await inParallel(callers, async () => {
    while (performance.now() - startedAt < 1_000 * seconds) {
      const sentAt = performance.now()
      try {
        await call()
        latencies.push(performance.now() - sentAt)
      } catch (error) {
        if (failures === 0) console.error(`A call failed: ${error}`)
        failures++
      }
    }
  })
  return { completed: latencies.length, failures, latencies, seconds: (performance.now() - startedAt) / 1_000 }
}
