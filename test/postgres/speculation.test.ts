// @module-tag slow
/** Guesses that are wrong: nothing of them is committed, answered, or seen beside what the store holds. */
import { assert, describe } from "@effect/vitest"
import { Cause, Deferred, Effect, Exit, Fiber, Layer, Schema } from "effect"
import { type Backend, DgenServer, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { MIN_HIT_STREAK } from "../../src/internal/transaction/speculation.ts"
import { guessAbsent, guessing, stored, writing, wrongGuesses } from "../suites/backend/speculation.ts"
import { bytes, commit, outcome, point, put, write } from "../support/driver.ts"
import { live } from "../support/frozenTime.ts"
import { backends, freshSchema, run, server, session, turnOf, untilRows } from "./support.ts"

/** Repeats a call until the next one guesses its reads. */
const often = <E, R>(effect: (index: number) => Effect.Effect<unknown, E, R>) =>
  Effect.forEach(Array.from({ length: 4 * MIN_HIT_STREAK }), (_, index) => effect(index), { discard: true })

describe("a transaction that guesses", () => {
  wrongGuesses(live, Effect.suspend(() => backends(2)))

  for (const [key, expected] of [["a", "Conflict"], ["q1", "success"]] as const) {
    live(`right, and waits for its turn while "${key}" is written, ends with ${expected}`, function*() {
      const schema = freshSchema()
      const [one, two] = yield* backends(2, schema)
      yield* write(one!, put("a", "1"))
      const giveUp = yield* turnOf(schema)
      const waiting = (count: number) => untilRows(`SELECT FROM pg_locks WHERE NOT granted HAVING count(*) = ${count}`)
      yield* Effect.andThen(Effect.forkChild(write(two!, put(key, "2"))), waiting(1))
      const guessed = yield* Effect.forkChild(guessing(one!, writing))
      yield* Effect.andThen(waiting(2), giveUp)
      assert.strictEqual(yield* Fiber.join(guessed), expected)
    })
  }

  live("is one of many in a message, of which one is right, and the additions of the others are not made", function*() {
    const [one] = yield* backends(1)
    yield* write(one!, put("a", "1"))
    const add: Backend.Mutation = { op: "add", key: bytes("n"), operand: Uint8Array.of(1) }
    const take = guessing(one!, (driver) => outcome(commit(driver, [put("a", "2"), add], { reads: [point("a")] })))
    const all = Effect.all([take, take, outcome(write(one!, add))], { concurrency: "unbounded" })
    assert.deepStrictEqual(yield* all, ["success", "Conflict", "success"])
    assert.deepStrictEqual(yield* all, ["Conflict", "Conflict", "success"])
    assert.strictEqual(yield* stored(one!, "n"), "\x03")
  })
})

/** Runs effects in two layers of one tenant. */
const twoLayers = Effect.gen(function*() {
  const schema = freshSchema()
  const layer = Layer.fresh(
    Layer.provide(Tenant.layer(["guesses"]), PostgresBackend.layer({ url: server.url, schema }))
  )
  return {
    schema,
    here: Effect.provideContext(yield* Layer.build(layer)),
    there: Effect.provideContext(yield* Layer.build(layer))
  }
})

class Cell extends DgenServer.Service<Cell>()("Cell", {
  state: Schema.Struct({ n: Schema.Int }),
  messages: {
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    /** Does something bad while the number is below 100. */
    Need: DgenServer.call({ payload: Schema.String, success: Schema.Int, error: Schema.String }),
    Bump: DgenServer.cast({ payload: Schema.Int })
  }
}) {}

const cell = (seen: Array<number> = []) =>
  Cell.behaviour({
    init: Effect.succeed({ n: 0 }),
    handlers: {
      Add: (by, { n }) => DgenServer.reply(n + by, { n: n + by }),
      Bump: (by, { n }) => DgenServer.noReply({ n: n + by }),
      Need: Effect.fnUntraced(function*(how, state) {
        seen.push(state.n)
        if (state.n >= 100 || how === "answers") return DgenServer.reply(state.n, state)
        if (how === "fails") return yield* Effect.fail("too few")
        if (how === "dies") return yield* Effect.die("too few")
        if (how === "interrupts itself") return yield* Effect.interrupt
        if (how === "stops") return DgenServer.stop("too few", state)
        if (how === "writes too much") yield* Transaction.set(["large"], new Uint8Array(200_000))
        return DgenServer.reply(-1, { n: -1 })
      })
    }
  })

const PATIENT = { timeout: "60 seconds" } as const

describe("a call that guesses", () => {
  for (const how of ["answers", "writes", "fails", "dies", "interrupts itself", "stops", "writes too much"]) {
    live(`a state that is gone, on which its handler ${how}, is answered from the state that is`, function*() {
      const { here, there } = yield* twoLayers
      const seen: Array<number> = []
      const mine = yield* here(Cell.start(cell(seen), { tuid: ["Cell"], deadLetterThreshold: 1 }))
      const theirs = yield* there(Cell.start(cell(), { tuid: ["Cell"] }))
      yield* often(() => mine.call("Add", 0, PATIENT))
      yield* theirs.call("Add", 100, PATIENT)
      assert.strictEqual(yield* mine.call("Need", how, PATIENT), 100)
      assert.deepStrictEqual(seen, [0, 100])
      assert.strictEqual(yield* mine.call("Add", 1, PATIENT), 101)
    })
  }

  live("does not overtake a cast that was sent before it, alone or with others", function*() {
    const { here, there } = yield* twoLayers
    const mine = yield* here(Cell.start(cell(), { tuid: ["Cell"] }))
    const call = mine.call("Add", 0, PATIENT)
    for (let round = 1; round <= 6; round++) {
      yield* often(() => call)
      yield* (round % 2 === 0 ? here : there)(Tenant.transact(Cell.castTx("Bump", 1)))
      const answers = yield* Effect.replicateEffect(call, round, { concurrency: "unbounded" })
      assert.deepStrictEqual(answers, Array.from({ length: round }, () => round))
    }
  })

  live("is handled once when its session ends within the commit", function*() {
    const { here, schema } = yield* twoLayers
    const mine = yield* here(Cell.start(cell(), { tuid: ["Cell"] }))
    yield* often(() => mine.call("Add", 0, PATIENT))
    const giveUp = yield* turnOf(schema)
    const calling = yield* Effect.forkChild(mine.call("Add", 1, PATIENT))
    yield* untilRows("SELECT FROM pg_locks WHERE NOT granted")
    yield* Effect.andThen(run("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted"), giveUp)
    assert.deepStrictEqual([yield* Fiber.join(calling), yield* mine.call("Add", 0, PATIENT)], [1, 1])
  })
})

describe("Tenant.transact with a guess", () => {
  /** The key "taken" exists, so a guess that it is absent is wrong. */
  const withKey = Effect.tap(twoLayers, ({ here }) => here(Tenant.transact(Transaction.set(["taken"], bytes("1")))))

  live("runs the body again without the guess when the guess was wrong", function*() {
    const { here } = yield* withKey
    const seen: Array<boolean> = []
    const body = Effect.tap(guessAbsent(["taken"]), (isAbsent) => Effect.sync(() => seen.push(isAbsent)))
    assert.isFalse(yield* here(Tenant.transact(Effect.tap(body, () => Transaction.set(["out"], bytes(""))))))
    assert.deepStrictEqual(seen, [true, false])
  })

  const endings: Record<string, Effect.Effect<unknown, string>> = {
    "interrupts itself": Effect.interrupt,
    "fails beside an interruption": Effect.failCause(Cause.combine(Cause.fail("new"), Cause.interrupt()))
  }
  for (const [how, end] of Object.entries(endings)) {
    live(`runs the body again when it ${how} because of a wrong guess`, function*() {
      const { here } = yield* withKey
      const body = Effect.tap(guessAbsent(["taken"]), (isAbsent) => isAbsent ? end : Effect.void)
      assert.deepStrictEqual(yield* Effect.exit(here(Tenant.transact(body))), Exit.succeed(false))
    })
  }

  live("does not wait for the store when it is interrupted from outside", function*() {
    const { here, schema } = yield* withKey
    yield* (yield* session)(`BEGIN; LOCK ${schema}.long_keys`)
    const guessed = yield* Deferred.make<void>()
    const body = Effect.all([guessAbsent(["new"]), Deferred.succeed(guessed, undefined), Effect.never])
    const running = yield* Effect.forkChild(here(Tenant.transact(body)))
    yield* Effect.andThen(Deferred.await(guessed), Fiber.interrupt(running))
    assert.isEmpty(yield* run("SELECT FROM pg_locks WHERE NOT granted"))
  })
})
