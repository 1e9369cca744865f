/** Generates load: with callers who wait for each reply, or at a rate that ignores the replies. */
import { setTimeout as sleep } from "node:timers/promises"

/** Sends one call. Returns `"answered"`, or the name of the failure. */
export type Send = () => Promise<string>

/** What became of the calls that were due in one second. */
export interface Second {
  readonly outcomes: Record<string, number>
  /** Of the answered calls, in milliseconds since they were due. */
  readonly latencies: Array<number>
  /** The answers that arrived in this second, whenever their calls were due. */
  answers: number
}

/** The default timeout of a call. */
export const DEADLINE_MILLIS = 5_000

/** Returns the number of answered calls per second. */
export const closedLoop = async (send: Send, callers: number, seconds: number): Promise<number> => {
  const startMillis = performance.now()
  let answered = 0
  const caller = async () => {
    while (performance.now() - startMillis < 1_000 * seconds) if (await send() === "answered") answered++
  }
  await Promise.all(Array.from({ length: callers }, caller))
  return 1_000 * answered / (performance.now() - startMillis)
}

/** Offers `rates[n]` calls in second n. An answer after `deadlineMillis` counts as `"late"`. */
export const openLoop = async (send: Send, rates: ReadonlyArray<number>, deadlineMillis: number) => {
  const seconds = rates.map((): Second => ({ outcomes: {}, latencies: [], answers: 0 }))
  const startMillis = performance.now()
  const calls = { open: 0 }
  const offer = async ({ latencies, outcomes }: Second, dueMillis: number) => {
    calls.open++
    const result = await send()
    const millis = performance.now() - dueMillis
    const outcome = result === "answered" && millis > deadlineMillis ? "late" : result
    outcomes[outcome] = (outcomes[outcome] ?? 0) + 1
    calls.open--
    if (outcome !== "answered") return
    latencies.push(millis)
    const current = seconds[Math.floor((performance.now() - startMillis) / 1_000)]
    if (current !== undefined) current.answers++
  }
  for (const [index, rate] of rates.entries()) {
    for (let call = 0; call < rate; call++) {
      const dueMillis = startMillis + 1_000 * (index + call / rate)
      const waitMillis = dueMillis - performance.now()
      if (waitMillis > 0) await sleep(waitMillis)
      void offer(seconds[index]!, dueMillis)
    }
  }
  while (calls.open > 0) await sleep(100)
  return seconds
}
