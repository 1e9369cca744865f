/** The carts, with calls that arrive at a fixed rate, however slowly they are answered. */
import { Effect } from "effect"
import { DgenServer } from "effect-dgen"
import { setTimeout as sleep } from "node:timers/promises"
import { EMPTY_CART, type Settings } from "../carts/cart.ts"
import * as Carts from "../carts/effectDgen.ts"

/** The answers count for the second in which they arrive, and the rest for the second in which the call was due. */
export interface Second {
  answered: number
  offered: number
  rejected: number
  /** Of the successful calls, in milliseconds since they were due. */
  readonly latencies: Array<number>
}

export interface OpenTally {
  completed: number
  /** Without the rejected calls, so that the verification fails if one of them took effect. */
  failures: number
  readonly timeline: ReadonlyArray<Second>
}

const MAX_PRINTED_FAILURES = 20

/** Offers `rates[n]` calls in second n. */
const openLoop = async (call: () => Promise<void>, rates: ReadonlyArray<number>): Promise<OpenTally> => {
  const timeline = rates.map((): Second => ({ answered: 0, offered: 0, rejected: 0, latencies: [] }))
  const tally = { completed: 0, failures: 0, timeline }
  const startedAt = performance.now()
  const offer = async (second: Second, dueAt: number) => {
    second.offered++
    try {
      await call()
      tally.completed++
      second.latencies.push(performance.now() - dueAt)
      const current = timeline[Math.floor((performance.now() - startedAt) / 1_000)]
      if (current !== undefined) current.answered++
    } catch (error) {
      if (error instanceof DgenServer.Overloaded) second.rejected++
      else if (++tally.failures <= MAX_PRINTED_FAILURES) console.error(`A call failed: ${error}`)
    }
  }
  const calls: Array<Promise<void>> = []
  for (const [index, rate] of rates.entries()) {
    for (let sent = 0; sent < rate; sent++) {
      const dueAt = startedAt + 1_000 * (index + sent / rate)
      const waitMillis = dueAt - performance.now()
      if (waitMillis > 0) await sleep(waitMillis)
      calls.push(offer(timeline[index]!, dueAt))
    }
  }
  await Promise.all(calls)
  return tally
}

/** Keeps the CPU busy, as rendering a page does. */
const render = (millis: number) =>
  Effect.sync(() => {
    const endMillis = performance.now() + millis
    while (performance.now() < endMillis);
  })

export const start = async ({ renderMillis, ...settings }: Settings & { readonly renderMillis?: number }) => {
  const afterCall = renderMillis === undefined ? undefined : render(renderMillis)
  const carts = await Carts.defineCarts({ initial: EMPTY_CART, afterCall }).start(settings)
  return { ...carts, openLoop: (rates: ReadonlyArray<number>) => openLoop(carts.add, rates) }
}
