/**
 * Replays histories that an earlier version of Effect has recorded. A replay depends on the order in which Effect runs
 * fibers, so an upgrade that fails here would stop the executions of users. A missing file is recorded, and fails once.
 */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Queue, Random, Schedule, Schema, Semaphore, Stream } from "effect"
import { Tenant, Tuple } from "effect-dgen"
import { Activity, DurableDeferred } from "effect/workflow"
import * as fs from "node:fs"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import * as Chunks from "../../src/internal/store/transaction/operations/chunks.ts"
import * as Layout from "../../src/internal/workflows/storage/layout.ts"
import { awaitGate, checkFlow, concurrently, finish, inOrder, start, startFlow, untilWaiting } from "./observe.ts"
import { type Body, step, workflowSuite } from "./support.ts"

/** Sleeps, and runs a step. The ordinal of the timer and the step's random name depend on the order of the fibers. */
type Work = (millis: number) => Body

const FUNCTIONS: Record<string, (work: Work) => Body> = {
  parallel: (work) =>
    concurrently(
      concurrently(work(30), work(10)),
      Effect.map(Effect.forEach([20, 5, 5], work, { concurrency: 2 }), String)
    ),
  races: (work) =>
    concurrently(
      Effect.race(work(50), inOrder(work(5), work(5))),
      Effect.timeoutOrElse(work(90), { duration: 10, orElse: () => work(1) }),
      DurableDeferred.raceAll({
        name: "race",
        success: Schema.String,
        error: Schema.String,
        effects: [work(40), work(20)]
      })
    ),
  primitives: Effect.fnUntraced(function*(work) {
    const [lock, queue] = [yield* Semaphore.make(2), yield* Queue.bounded<string>(1)]
    const produce = (millis: number) =>
      Effect.flatMap(lock.withPermit(work(millis)), (name) => Queue.offer(queue, name))
    const fibers = yield* Effect.forEach([30, 10, 5], (millis) => Effect.forkChild(produce(millis)))
    const names = yield* Effect.replicateEffect(Effect.tap(Queue.take(queue), work(1)), 3)
    return yield* Effect.as(Fiber.joinAll(fibers), names.join())
  }),
  streams: (work) =>
    Stream.make(30, 10, 5).pipe(
      Stream.mapEffect(work, { concurrency: 2 }),
      Stream.merge(Stream.fromEffect(work(15))),
      Stream.mkString
    ),
  retries: (work) => {
    const schedule = Schedule.jittered(Schedule.exponential(10))
    const card = Activity.retry(step([], "card", Effect.fail("declined")), { schedule, times: 2 })
    return concurrently(Effect.catch(card, () => work(5)), work(15))
  }
}

type Row = readonly [Layout.Path, Layout.Entry]

/** The first line of a file is the result, and each other line is a row of the history. */
const record = Effect.fnUntraced(function*(file: URL, address: Layout.Address, body: Body) {
  yield* Effect.andThen(startFlow(body), untilWaiting("gate"))
  const rows = yield* Tenant.transact(withAttempt((tx) => {
    const prefix = Layout.keyOf(tx, address, "history")
    return Effect.map(
      tx.getRange(prefix, Ranges.endOf(prefix)),
      (rows) =>
        Chunks.assemble(rows).map((
          row
        ) => [Tuple.unpack(Chunks.keyOf(row), prefix.length), Layout.decodeEntry(row)])
    )
  }))
  fs.writeFileSync(file, [yield* finish(), ...rows].map((line) => `${JSON.stringify(line)}\n`).join(""))
  assert.fail(`${file.pathname} was missing, and has been recorded`)
})

workflowSuite("frozen histories", (test) => {
  for (const [name, define] of Object.entries(FUNCTIONS)) {
    test(
      `the frozen history "${name}" replays to its result, and repeats no step`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const work: Work = (millis) =>
          Effect.flatMap(
            Random.nextIntBetween(0, 1e6),
            (draw) => Effect.delay(step(log, `${millis}/${draw}`, Effect.sleep(millis)), 10)
          )
        const body = Effect.tap(define(work), awaitGate)
        const [file, address] = [new URL(`histories/${name}.jsonl`, import.meta.url), {
          workflow: "Flow",
          id: yield* start()
        }]
        if (!fs.existsSync(file)) yield* record(file, address, body)
        const [result, ...rows] = fs.readFileSync(file, "utf8").trim().split("\n").map((line): unknown =>
          JSON.parse(line)
        )
        yield* Tenant.transact(withAttempt((tx) =>
          Effect.sync(() => {
            for (const [path, entry] of rows as Array<Row>) {
              Layout.writeEntry(tx, Layout.keyOf(tx, address, "history", path), entry)
            }
          })
        ))
        assert.deepStrictEqual(yield* checkFlow(body), [])
        assert.deepStrictEqual([yield* Effect.andThen(startFlow(body), finish()), log], [result, []])
      })
    )
  }
})
