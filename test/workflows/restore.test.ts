/** Restores a SQLite database while a process has a suspended run of one of its executions in memory (rule W12). */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { DgenWorkflow } from "effect-dgen"
import * as path from "node:path"
import { backup, DatabaseSync } from "node:sqlite"
import { temporaryFolder } from "../support/temporary.ts"
import { awaitGate, awaitSignal, finish, Flow, signal, start, untilWaiting } from "./observe.ts"
import { engine } from "./orders.ts"
import { step } from "./support.ts"

const folder = temporaryFolder()
const [live, saved] = [path.join(folder, "live.db"), path.join(folder, "saved.db")]

const copy = (from: string, to: string) =>
  Effect.promise(async () => {
    const db = new DatabaseSync(from, { timeout: 10_000 })
    await backup(db, to).finally(() => db.close())
  })

const worker = Flow.toLayer(() => Effect.tap(Effect.race(awaitSignal("a"), awaitSignal("b")), awaitGate))

it.live("a cached run is not continued after a restore has removed the events that it has seen", () =>
  Effect.gen(function*() {
    yield* Effect.all([start(), untilWaiting("a"), copy(live, saved)])
    yield* Effect.all([signal("a"), untilWaiting("gate"), copy(saved, live), signal("b")])
    assert.strictEqual(yield* finish(), "b")
  }).pipe(Effect.provide(worker.pipe(Layer.provideMerge(engine(live)), Layer.provideMerge(Logger.layer([]))))))

it.live("a caller that starts its execution again after a restore repeats its idempotency keys", () => {
  const keys: Array<string> = []
  const charge = Effect.flatMap(
    DgenWorkflow.idempotencyKey("charge"),
    (key) => keys.push(key) === 1 ? copy(saved, live) : Effect.void
  )
  const charging = Flow.toLayer(() => step([], "charge", charge))
  return Effect.gen(function*() {
    yield* Effect.all([copy(live, saved), Flow.execute({ n: 2 })])
    assert.deepStrictEqual(keys, [keys[0]!, keys[0]!])
  }).pipe(Effect.provide(charging.pipe(Layer.provideMerge(engine(live)), Layer.provideMerge(Logger.layer([])))))
})
