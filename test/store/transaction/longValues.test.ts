/** Values and logs that take several rows, pages or attempts to read. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Backend, Tuple } from "effect-dgen"
import type { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import * as Chunks from "../../../src/internal/store/transaction/operations/chunks.ts"
import { readAfter } from "../../../src/internal/store/transaction/operations/logCursor.ts"
import { readResumably } from "../../../src/internal/store/transaction/reads/resumableRead.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { between, bytes, outcome, put, text, write } from "../../support/driver.ts"
import { backgroundStep, race } from "../../support/races.ts"

const log = bytes("log")
const entries = Tuple.range([], log)
const LONG = 2 * Chunks.CHUNK_BYTES + 1
const append = (...lengths: Array<number>) =>
  backgroundStep((tx) => Effect.sync(() => lengths.map((length) => Chunks.append(tx, log, new Uint8Array(length)))))
const lengthOf = (value: Chunks.ChunkedValue) => Chunks.bytesIfIntact(value).length

race("pages of any size list each value once and whole", function*() {
  yield* append(1, LONG, LONG, 2)
  for (const limit of [1, 2, 3, 4, 5, 9]) {
    const lengths: Array<number> = []
    let cursor: string | undefined
    do {
      const page = yield* backgroundStep((tx) => Chunks.page(tx, log, { limit, cursor }, lengthOf))
      lengths.push(...page.items)
      cursor = page.cursor
    } while (cursor !== undefined)
    assert.deepStrictEqual(lengths, [1, LONG, LONG, 2])
  }
})

race("a value that lacks any chunk counts as damaged, and hides no other", function*() {
  for (const lost of [0, 1, 2]) {
    yield* append(LONG, LONG, 1)
    yield* backgroundStep((tx) => Effect.map(Chunks.peek(tx, entries, 1), ([first]) => tx.clear(first!.keys[lost]!)))
    const values = yield* backgroundStep((tx) => Chunks.peek(tx, entries, 6))
    assert.deepStrictEqual(values.map(lengthOf), [0, LONG, 1])
    const alone = { ...entries, end: Chunks.keyOf(values[1]!) }
    assert.lengthOf(yield* backgroundStep((tx) => Chunks.peek(tx, alone, 6)), 1)
    yield* backgroundStep((tx) => Effect.sync(() => Chunks.clear(tx, log)))
  }
})

for (const mode of ["snapshot", "conflict"] as const) {
  race(`two transactions do not both remove the value that a ${mode} read has found`, function*() {
    yield* append(1, 2)
    const pop = backgroundStep(Effect.fnUntraced(function*(tx) {
      const [value] = yield* Chunks.peek(tx, entries, 1, mode)
      if (mode === "snapshot") Chunks.take(tx, value!)
      else Chunks.clear(tx, Chunks.keyOf(value!))
      return lengthOf(value!)
    }))
    assert.deepStrictEqual(yield* overtake(pop, pop), [2, 1])
  })
}

race("a log's cursor is invalid if new entries would sort before it", function*() {
  yield* append(1)
  const after = (cursor: Uint8Array) => backgroundStep((tx) => readAfter(tx, log, cursor, 1))
  const { key } = (yield* after(log))![0]!
  const [lost, damaged] = [key.with(log.length + 2, 1), Uint8Array.of(...log, 0xf0)]
  assert.deepStrictEqual(yield* Effect.forEach([key, lost, damaged], after), [[], undefined, undefined])
})

const decode = (rows: ReadonlyArray<Backend.KeyValue>) => Effect.succeed(rows.map(({ value }) => text(value)).join(""))

for (const change of ["a restore", "a new version", "a change that has no version"]) {
  race(`a retry does not reuse the pages that it has read before ${change}`, function*() {
    const backend = yield* Backend.Backend
    let version = 1
    const load = backgroundStep((tx) => {
      tx.set(bytes("loaded"), bytes(""))
      const mayResume = change !== "a change that has no version"
      return Effect.andThen(
        tx.get(bytes("a")),
        readResumably(tx, between("a", "b"), { identity: [version], decode }, mayResume)
      )
    })
    const replace = Effect.map(write(backend, put("a", "new")), () => {
      if (change === "a restore") (backend.timeline as StoreTimeline).advance()
      if (change === "a new version") version++
    })
    yield* write(backend, put("a", "old"))
    assert.strictEqual((yield* overtake(load, replace))[0], "new")
  })
}

race("a read over a slow link continues in each attempt, and gives up only if it must always start again", function*() {
  const backend = yield* Backend.Backend
  const letters = "abcdefghijklmnop"
  yield* write(backend, ...Array.from(letters, (letter) => put(`a${letter}`, letter)))
  // Each attempt has time for one page.
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    ...driver,
    getRange: (...read) => Effect.tap(driver.getRange(...read), Effect.sleep("5001 millis"))
  }))
  const { run } = yield* Effect.provideService(controlledProcess, Backend.Backend, {
    ...backend,
    begin,
    isRemote: true
  })
  const load = (identity: () => unknown) =>
    run(backgroundStep((tx) => readResumably(tx, between("a", "b"), { identity: [identity()], decode })))
  const results = yield* Effect.all([load(() => 1), outcome(load(Symbol))], { concurrency: 2 })
  assert.deepStrictEqual(results, [letters, "TransactionTooOld"])
})
