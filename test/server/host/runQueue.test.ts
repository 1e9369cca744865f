/** Tests how many batches a host starts together. */
import { assert, it } from "@effect/vitest"
import { RunQueue } from "../../../src/internal/server/host/runQueue.ts"

/** Runs rounds in which all started batches take the given time, and returns the number of batches in each round. */
const roundSizes = (concurrency: number, durations: ReadonlyArray<number>): ReadonlyArray<number> => {
  let nowMillis = 0
  const queue = new RunQueue<number>(concurrency, () => nowMillis)
  for (let server = 0; server < 4_000; server++) queue.push(server, false)
  return durations.map((millis) => {
    const started: Array<number> = []
    for (let server = queue.take(); server !== undefined; server = queue.take()) started.push(server)
    nowMillis += millis
    for (const server of started) queue.release(server)
    return started.length
  })
}

it("a host with a backlog of fast batches soon starts as many together as concurrency allows", () => {
  assert.deepStrictEqual(roundSizes(512, [5, 5, 5, 5, 5]), [64, 128, 256, 512, 512])
  assert.deepStrictEqual(roundSizes(3, [5, 5]), [3, 3])
})

it("a host starts fewer batches together while they are slow", () => {
  assert.deepStrictEqual(roundSizes(512, [5, 5, 1_000, 1_000, 5, 5]), [64, 128, 256, 64, 64, 128])
})
