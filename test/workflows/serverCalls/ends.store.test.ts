/** Tests that the end of a server fails the calls that it loses, however many there are, and also after a crash. */
import { assert } from "@effect/vitest"
import { Array, Effect, Fiber, Latch, type Scope } from "effect"
import { Admin, type Backend, Tenant } from "effect-dgen"
import * as Executions from "../../../src/internal/executions/signals.ts"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import * as OpenCalls from "../../../src/internal/server/storage/rows/openCalls.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import * as StateMachine from "../../../src/internal/workflows/storage/stateMachine.ts"
import { clearing, controlledProcess } from "../../support/commits.ts"
import { byTier } from "../../support/tier.ts"
import { until } from "../../support/until.ts"
import { concurrently, detailOf, start, startFlow } from "../observe.ts"
import { workflowSuite } from "../support.ts"
import { Bank, bookOf, call, MAIN, makeWorld, outcomeOf, release, startBank, untilCall } from "./bank.ts"

const { transact } = Tenant

type End = Effect.Effect<unknown, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>

const ENDS: Record<"kill" | "purge" | "terminate", End> = {
  kill: Effect.flatMap(Bank.client(MAIN), (bank) => bank.kill),
  purge: Effect.asVoid(Bank.purge({ prefix: ["main"] })),
  terminate: Effect.andThen(transact(Bank.castTx("Close", MAIN)), startBank())
}

const keysOf = (tx: Attempt) => new ServerKeys(tx.prefix, MAIN.tuid, { name: "Bank", hosted: true })

const hasRows = transact(withAttempt((tx) =>
  Effect.zipWith(
    OpenCalls.OpenCalls.of(keysOf(tx)).has(tx, [], "snapshot"),
    OpenCalls.Losses.in(tx.prefix, []).has(tx, [], "snapshot"),
    (a, b) => a || b
  )
))

/** Stores suspended executions whose calls are held. Running so many would test the workers, and take minutes. */
const storeHeldCalls = (count: number) =>
  Effect.forEach(
    Array.chunksOf(Array.range(1, count), 100),
    (numbers) =>
      transact(withAttempt((tx) =>
        Effect.forEach(
          numbers,
          Effect.fnUntraced(function*(n) {
            const address = { workflow: "Waiter", id: `${n}` }
            const state = yield* StateMachine.create(
              tx,
              address,
              { value: null, mask: false, salt: "" },
              undefined,
              {} as never
            )
            Executions.writeState(tx, address, state, { status: "suspended" })
            const caller = { ...address, startedAt: state.startedAt, reply: "DgenCall/reply/1.1/hold" }
            OpenCalls.OpenCalls.of(keysOf(tx)).set(tx, ["held", `${n}`], caller)
          })
        )
      ))
  )

const countWoken = Effect.map(
  transact(Admin.workflows.types({ workflow: "Waiter" })),
  ({ items }) => items[0]!.counts.running
)

/** Returns the different outcomes of many calls. */
const manyCalls = (message: "Pay" | "Hold", count: number) =>
  Effect.map(
    concurrently(
      ...Array.makeBy(
        count,
        (n) => Effect.catch(call(message, `${n}`), (error) => Effect.succeed(error.replace(",", "")))
      )
    ),
    (all) => [...new Set(all.replace(/ \d+/g, "").split(","))].join()
  )

const untilSent = (count: number, waitsFor: string, n = 1) =>
  until(detailOf(n), ({ waits }) => waits.filter(({ call }) => call?.waitsFor === waitsFor).length === count)

workflowSuite("calls to servers that end", (test) => {
  for (const name of ["kill", "purge"] as const) {
    test(
      `${name} fails a held, a locked and a queued call, of which only the last has not run`,
      Effect.gen(function*() {
        const messages = [["Hold", "replyTo"], ["Charge", "lock"], ["Pay", "handler"]] as const
        const world = yield* startBank({ ...makeWorld(), provider: Latch.makeUnsafe(false) })
        yield* startFlow((n) => call(messages[n]![0], "a"))
        for (const [n, [, wait]] of messages.entries()) yield* Effect.andThen(start(n), untilCall(wait, n))
        yield* Effect.andThen(ENDS[name], world.provider.open)
        assert.deepStrictEqual(yield* Effect.forEach([0, 1, 2], (n) => outcomeOf(n)), [
          "failed: ServerKilled, may have run",
          "failed: ServerKilled, may have run",
          "failed: ServerKilled"
        ])
        assert.deepStrictEqual([yield* bookOf(), yield* hasRows], [[], false])
      })
    )
  }

  test(
    "terminate fails a held call and its own, and leaves a queued one to the next server",
    Effect.gen(function*() {
      yield* startFlow((n) => call((["Hold", "Quit", "Pay"] as const)[n]!, "a"))
      for (const n of [0, 1, 2]) yield* Effect.andThen(start(n), untilCall("handler", n))
      yield* startBank()
      assert.deepStrictEqual(yield* Effect.forEach([0, 1, 2], (n) => outcomeOf(n)), [
        "failed: ServerKilled, may have run",
        "failed: ServerKilled, may have run",
        "paid a"
      ])
    })
  )

  for (const [name, end] of Object.entries(ENDS)) {
    const wakesAll = Effect.fnUntraced(function*(count: number) {
      yield* Effect.andThen(storeHeldCalls(count), end)
      // Only a termination leaves the work to the background.
      if (name === "terminate") yield* until(hasRows, (has) => !has)
      assert.deepStrictEqual([yield* countWoken, yield* hasRows], [count, false])
    })
    test.slow(
      `${name} wakes the executions of more than a page of open calls`,
      wakesAll(byTier({ quick: 250, full: 450 }))
    )
    test.nightly(`${name} wakes the executions of 10,000 open calls`, wakesAll(10_000))
  }

  /** Kills the bank in a process that stops after the kill's own commit. */
  const crashInKill = Effect.gen(function*() {
    const killer = yield* controlledProcess
    const page = yield* killer.hold((write) => write.op === "clear" && Buffer.from(write.key).includes("workflowCall"))
    const fiber = yield* Effect.forkChild(killer.run(ENDS.kill))
    yield* page.reached
    return Effect.andThen(page.release, Fiber.join(fiber))
  })

  test.slow(
    "a worker of workflows finishes a kill whose process has hung, and spares the calls to the next server",
    Effect.gen(function*() {
      yield* Effect.all([startBank(), startFlow((n) => manyCalls("Hold", n === 1 ? 20 : 3)), start(1)])
      yield* untilSent(20, "replyTo")
      const resumeKiller = yield* crashInKill
      yield* Effect.andThen(start(2), untilSent(3, "replyTo", 2))
      assert.strictEqual(yield* outcomeOf(1), "ServerKilled may have run")
      yield* Effect.andThen(resumeKiller, release)
      assert.deepStrictEqual([yield* outcomeOf(2), yield* hasRows], ["held", false])
    })
  )

  test.slow(
    "a second kill finishes one whose first page has failed",
    Effect.gen(function*() {
      yield* storeHeldCalls(20)
      const killer = yield* controlledProcess
      yield* killer.fail("DiskFull", clearing("lostCalls"))
      yield* Effect.flip(killer.run(ENDS.kill))
      assert.strictEqual(yield* countWoken, 0)
      yield* ENDS.purge
      assert.deepStrictEqual([yield* countWoken, yield* hasRows], [20, false])
    })
  )

  test.slow(
    "a termination with many held calls spares the calls that the next server holds in the meantime",
    Effect.gen(function*() {
      yield* Effect.all([startFlow((n) => manyCalls("Hold", n === 1 ? 20 : 3)), start(1), untilSent(20, "handler")])
      yield* Effect.all([transact(Bank.castTx("Close", MAIN)), start(2), untilSent(3, "handler", 2), startBank()])
      assert.strictEqual(yield* outcomeOf(1), "ServerKilled may have run")
      assert.strictEqual(yield* Effect.andThen(release, outcomeOf(2)), "held")
    })
  )
})
