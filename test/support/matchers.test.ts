import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { Timers } from "../../src/internal/server/storage/agenda/timerRows.ts"
import { controlledProcess } from "./commits.ts"
import { containing, inTable } from "./matchers.ts"

const payDespiteConflictAt = (text: string) =>
  Effect.gen(function*() {
    const process = yield* controlledProcess
    yield* process.fail("Conflict", text)
    yield* process.run(Tenant.transact(Transaction.set(["paid"], Uint8Array.of(1))))
  }).pipe(
    Effect.scoped,
    Effect.provide(Layer.provideMerge(Tenant.layer(["matchers"]), MemoryBackend.layer)),
    Effect.runPromise
  )

it("a test passes if its fault has fired", () => payDespiteConflictAt("paid"))

it.fails("a test fails if its fault has never fired", () => payDespiteConflictAt("payed"))

it.fails("a test fails if a text whose absence it asserts was never present", () => {
  assert.isFalse(containing("secret")(Tuple.pack(["public"])))
})

it("a table is recognized by its whole name, in packed and in unpacked keys", () => {
  const name = String(Timers.name[0])
  const keys = [["s", name, 1], Tuple.pack(["s", name, 1]), ["s", `${name}Id`, 1]]
  assert.deepStrictEqual(keys.map(inTable(Timers)), [true, true, false])
})
