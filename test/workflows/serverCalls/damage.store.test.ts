/** Tests that a call neither waits unseen nor blocks its server if its message, its `from` or its execution is gone or damaged. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Schema, Stream } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { keyOf } from "../../../src/internal/executions/layout.ts"
import { jobScopeOf } from "../../../src/internal/executions/signals.ts"
import { DeadLetterRows, QueueItems } from "../../../src/internal/queue/layout.ts"
import * as Queue from "../../../src/internal/queue/queue.ts"
import { LockedMessages, ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { OpenCalls } from "../../../src/internal/server/storage/rows/openCalls.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { until } from "../../support/until.ts"
import { awaitGate, concurrently, detailOf, Flow, start, startFlow } from "../observe.ts"
import { openGate, workflowSuite } from "../support.ts"
import * as Bank from "./bank.ts"
import { AT, bookOf, call, makeWorld, outcomeOf, release, startBank, untilCall } from "./bank.ts"

const { transact } = Tenant

const GARBAGE = Uint8Array.of(0xc1)

const keysOf = (tx: Attempt) => new ServerKeys(tx.prefix, Bank.MAIN.tuid, { name: "Bank", hosted: true })

const write = (change: (tx: Attempt) => void) => transact(withAttempt((tx) => Effect.sync(() => change(tx))))

/** Overwrites the first row of one of the bank's tables. */
const damage = (table: { readonly prefixOf: (keys: ServerKeys) => Uint8Array }) =>
  transact(withAttempt(Effect.fnUntraced(function*(tx: Attempt) {
    const prefix = table.prefixOf(keysOf(tx))
    const [row] = yield* tx.getRange(prefix, Uint8Array.of(...prefix, 0xff), { limit: 1 })
    tx.set(row!.key, GARBAGE)
  })))

const removeAsOlderRelease = transact(
  withAttempt((tx) => Effect.map(Queue.peek(tx, keysOf(tx), 1), (items) => Queue.take(tx, keysOf(tx), items)))
)

const kill = Effect.flatMap(Bank.Bank.client(Bank.MAIN), (bank) => bank.kill)

const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map(({ problem }) => problem))

/** The timeout gives each suspended execution a job. */
const startTwo = Effect.fnUntraced(function*(message: "Pay" | "Charge" | "Hold", waitsFor: string) {
  yield* startFlow((n) => call(message, `${n}`, { timeout: "1 hour" }))
  for (const n of [1, 2]) yield* Effect.andThen(start(n), untilCall(waitsFor, n))
})

const ROWS = {
  state: (tx: Attempt, id: string) => keyOf(tx, { workflow: "Flow", id }, "state"),
  job: (tx: Attempt, id: string) => jobScopeOf(tx, { workflow: "Flow", id }).keys.job(id)
}

class Solo extends DgenServer.Service<Solo>()("Solo", {
  state: Schema.Array(DgenServer.From),
  messages: { Hold: DgenServer.call({ success: Schema.String }) }
}) {}

const ONE = { tuid: ["one"] } as const

const solo = Solo.behaviour({
  init: Effect.succeed([]),
  handlers: { Hold: (_, line, { from }) => DgenServer.noReply([...line, from]) }
})

workflowSuite("calls beside lost and damaged rows", (test) => {
  for (const [name, rowOf] of Object.entries(ROWS)) {
    /** Runs `effect` while the row of the first execution is damaged, and then restores that row. */
    const whileDamaged = Effect.fnUntraced(function*<E, R>(effect: Effect.Effect<unknown, E, R>) {
      const id = yield* Flow.executionId({ n: 1 })
      const intact = yield* transact(withAttempt((tx) => tx.get(rowOf(tx, id))))
      yield* Effect.andThen(write((tx) => tx.set(rowOf(tx, id), GARBAGE)), effect)
      yield* Effect.andThen(write((tx) => tx.set(rowOf(tx, id), intact!)), Flow.resume(id))
    })

    test(
      `the damaged ${name} row of a caller does not block its server's kill`,
      Effect.gen(function*() {
        yield* Effect.all([startBank(), startTwo("Hold", "replyTo"), whileDamaged(kill)])
        assert.strictEqual(yield* outcomeOf(2), "failed: ServerKilled, may have run")
      })
    )

    test(
      `the damaged ${name} row of a caller does not block its server's queue`,
      Effect.gen(function*() {
        yield* Effect.andThen(startTwo("Pay", "handler"), whileDamaged(Effect.andThen(startBank(), release)))
        assert.deepStrictEqual([yield* outcomeOf(2), yield* Bank.deadLetters], ["paid 2", []])
        // Only an intact state says that the execution still waits.
        assert.deepStrictEqual(yield* bookOf(), name === "job" ? ["1", "2"] : ["2"])
        if (name === "job") assert.strictEqual(yield* outcomeOf(1), "paid 1")
      })
    )
  }

  for (const count of [1, 20]) {
    ;(count === 1 ? test : test.slow)(
      `a start with reset fails ${count} held calls, and a start without it none`,
      Effect.gen(function*() {
        const hold = (name: string) =>
          Effect.catch(
            DgenWorkflow.call({ name, server: Solo, ...ONE, message: "Hold" }),
            (error) => Effect.succeed(Bank.describeError(error))
          )
        const server = yield* Solo.start(solo, ONE)
        yield* Effect.all([startFlow(concurrently(...Array.from({ length: count }, (_, n) => hold(`${n}`)))), start()])
        const line = yield* until(server.state, (line) => line?.length === count)
        yield* Effect.andThen(Solo.start(solo, { ...ONE, consume: false }), untilCall("replyTo"))
        yield* Solo.start(solo, { ...ONE, reset: true })
        assert.isFalse(yield* transact(Solo.replyTo(line![0]!, Exit.succeed("late"))))
        assert.strictEqual(yield* outcomeOf(), Array(count).fill("ServerKilled, may have run").join())
      })
    )
  }

  test(
    "removing a damaged message fails its call, and no other",
    Effect.gen(function*() {
      yield* Effect.all([startTwo("Pay", "handler"), damage(QueueItems)])
      const { items } = yield* transact(Admin.servers.queue(...AT))
      yield* Effect.andThen(transact(Admin.messages.remove(...AT, items[0]!.id)), startBank())
      assert.deepStrictEqual([yield* outcomeOf(1), yield* outcomeOf(2)], ["failed: MessageRemoved", "paid 2"])
    })
  )

  test(
    "removing a damaged dead letter fails its call, and spares a locked call and one that its transaction has requeued",
    Effect.gen(function*() {
      const world = yield* startBank({ ...makeWorld(), bug: "throws", provider: Latch.makeUnsafe(false) })
      yield* startFlow((n) => call(n === 3 ? "Charge" : "Pay", `${n}`))
      for (const n of [1, 2, 3]) yield* Effect.andThen(start(n), untilCall(n === 3 ? "lock" : "requeue", n))
      yield* damage(DeadLetterRows)
      const [damaged, other] = yield* Bank.deadLetters
      world.bug = undefined
      yield* transact(
        Effect.all([Admin.deadLetters.requeue(...AT, other!.id), Admin.deadLetters.remove(...AT, damaged!.id)])
      )
      yield* world.provider.open
      const outcomes = yield* Effect.forEach([1, 2, 3], (n) => outcomeOf(n))
      assert.deepStrictEqual(outcomes, ["failed: MessageRemoved", "paid 2", "charged 3"])
    })
  )

  test(
    "removing all dead letters fails the call of a damaged one",
    Effect.gen(function*() {
      yield* Effect.all([startBank({ ...makeWorld(), bug: "throws" }), startTwo("Pay", "requeue")])
      yield* Effect.andThen(damage(DeadLetterRows), Admin.deadLetters.removeAll(...AT))
      assert.deepStrictEqual([yield* outcomeOf(1), yield* outcomeOf(2)], Array(2).fill("failed: MessageRemoved"))
    })
  )

  const loseLockedMessage = Effect.gen(function*() {
    yield* startBank({ ...makeWorld(), provider: Latch.makeUnsafe(false) })
    yield* Effect.all([startFlow(Effect.raceFirst(call("Charge", "a"), awaitGate)), start(), untilCall("lock")])
    yield* write((tx) => LockedMessages.of(keysOf(tx)).clear(tx, []))
  })

  test(
    "breaking a lock whose message is lost fails its call",
    Effect.gen(function*() {
      yield* Effect.andThen(loseLockedMessage, transact(Admin.servers.unlock(...AT)))
      assert.strictEqual(yield* outcomeOf(), "failed: MessageRemoved, may have run")
    })
  )

  test(
    "a withdrawal does not await the locked handler of a message that release 0.2 has removed",
    Effect.gen(function*() {
      const stopHost = yield* Bank.startHost(Bank.bankHost({ ...makeWorld(), isLost: true }))
      yield* startFlow(Effect.raceFirst(call("Charge", "a"), awaitGate))
      yield* Effect.all([start(), untilCall("requeue"), stopHost])
      yield* transact(Admin.deadLetters.requeue(...AT, (yield* Bank.deadLetters)[0]!.id))
      yield* Effect.andThen(removeAsOlderRelease, openGate(Flow, 1))
      assert.strictEqual(yield* outcomeOf(), "open")
      assert.lengthOf(yield* Bank.listedOf(), 1)
    })
  )

  test(
    "workflows get and tenants check show a call whose message release 0.2 has removed",
    Effect.gen(function*() {
      yield* Effect.andThen(startTwo("Pay", "handler"), removeAsOlderRelease)
      assert.include((yield* detailOf(1)).problem!.message, "no reply can come")
      assert.isUndefined((yield* detailOf(2)).problem)
      const id = yield* Flow.executionId({ n: 1 })
      assert.deepStrictEqual(yield* findings, [
        `the message of the call "1" of workflow "Flow", execution "${id}" is lost`
      ])
      assert.strictEqual(yield* Effect.andThen(Bank.interrupt(), outcomeOf()), "interrupted")
    })
  )

  test(
    "workflows get shows a call whose open call is damaged, and its withdrawal says that it may have run",
    Effect.gen(function*() {
      yield* Effect.all([startBank(), startFlow(Effect.raceFirst(Bank.undoable("a", call("Hold", "a")), awaitGate))])
      yield* Effect.all([start(), untilCall("replyTo"), damage(OpenCalls), untilCall("nothing"), release])
      assert.strictEqual(yield* Effect.andThen(openGate(Flow, 1), outcomeOf()), "open")
      assert.deepStrictEqual([yield* bookOf(), (yield* Bank.listedOf()).length], [[], 1])
      // The suite requires an intact store at the end.
      yield* kill
    })
  )

  for (const end of ["kill", "purge"] as const) {
    test(
      `the tools' ${end} fails the calls to a server that has never run`,
      Effect.gen(function*() {
        yield* Effect.flatten(Bank.startHost(Bank.bankHost(makeWorld())))
        yield* startTwo("Pay", "handler")
        yield* end === "kill" ? Admin.servers.kill(...AT) : Admin.servers.purge("Bank", { prefix: ["main"] })
        assert.deepStrictEqual([yield* outcomeOf(1), yield* outcomeOf(2)], Array(2).fill("failed: ServerKilled"))
      })
    )
  }
})
