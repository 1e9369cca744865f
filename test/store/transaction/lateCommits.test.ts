/**
 * Tests commits whose reply is lost and that reach the store after their retry, which can happen over a network. No
 * write may be applied twice or overwrite a later write.
 */
import { assert, describe } from "@effect/vitest"
import { Clock, Context, Effect, Exit, Fiber, Latch, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { DurableClock, DurableDeferred } from "effect/workflow"
import { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { copy } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { commitWith, setting } from "../../support/commits.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { untilTrue } from "../../support/until.ts"
import { type Body, define, Gate, openGate, readCounter, step, UNCACHED, untilResult } from "../../workflows/support.ts"
import {
  check,
  deliverAt,
  type Delivery,
  inOrder,
  type LateBackend,
  makeLateBackend,
  onTenant,
  pay
} from "./lateBackend.ts"

const giveUp = Effect.fnUntraced(function*(late: LateBackend) {
  yield* check
  late.delivery = inOrder(["late", "full"])
  assert.strictEqual((yield* Effect.flip(pay)).reason._tag, "CommitUnknown")
})

describe("late commits", () => {
  itVirtual(
    "a late deletion of a closed layer's keys spares the record and the marker of a later transaction",
    () =>
      Effect.gen(function*() {
        const late = yield* makeLateBackend
        const context = yield* Effect.gen(function*() {
          yield* Tenant.transact(Transaction.add(["count"], 1))
          late.delivery = inOrder(["late"])
          return yield* Effect.context<Tenant.Tenant>()
        }).pipe(onTenant(late.backend, "closed"))
        const { processRecord } = Context.get(context, CurrentTenant)
        const readRecord = Effect.flatMap(
          late.backend.begin,
          (driver) => Effect.ensuring(driver.get(processRecord.key), Effect.sync(() => driver.close()))
        )
        const body = Effect.andThen(late.arrive, Effect.orDie(readRecord))
        assert.isDefined(yield* Effect.provideContext(Tenant.transact(body), context))
      })
  )

  itVirtual("a watch whose commit lost its acknowledgement fires when its key changes", () =>
    Effect.gen(function*() {
      const late = yield* makeLateBackend
      yield* Effect.gen(function*() {
        yield* Tenant.transact(Transaction.add(["watched"], 1))
        late.delivery = inOrder(["unacknowledged"])
        const watch = yield* Tenant.transact(
          Effect.andThen(Transaction.add(["other"], 1), Transaction.watch(["watched"]))
        )
        yield* Effect.andThen(Tenant.transact(Transaction.add(["watched"], 1)), watch.changed)
      }).pipe(onTenant(late.backend, "watch"))
    }))

  itVirtual(
    "a late commit does not erase the record that an earlier transaction attempt was applied",
    () =>
      Effect.gen(function*() {
        const late = yield* makeLateBackend
        yield* Effect.gen(function*() {
          // A layer's first transaction creates the commit marker that its retries read, and then commits.
          const deliveries: Array<Delivery> = ["late", "acknowledged", "unacknowledged"]
          yield* CurrentTenant
          late.delivery = inOrder(deliveries)
          yield* Tenant.transact(Transaction.add(["count"], 1))
          assert.deepStrictEqual(deliveries, [])
          const count = yield* Tenant.transact(Transaction.get(["count"]))
          assert.strictEqual(count![0], 1)
        }).pipe(onTenant(late.backend, "late"))
      }).pipe(Effect.scoped)
  )

  for (
    const [description, end] of [
      ["failed", Effect.fail("declined")],
      ["only read", Transaction.get(["balance"])]
    ] as const
  ) {
    itVirtual(
      `a late commit is not applied after a later attempt of its transaction has ${description}`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          yield* Effect.gen(function*() {
            yield* Tenant.transact(Transaction.set(["balance"], Uint8Array.of(0)))
            late.delivery = inOrder(["late"])
            let attempts = 0
            const pay = Effect.suspend(() => ++attempts === 1 ? Transaction.set(["paid"], Uint8Array.of(1)) : end)
            assert.strictEqual(
              Exit.isFailure(yield* Effect.exit(Tenant.transact<unknown, string>(pay))),
              description === "failed"
            )
            assert.strictEqual(attempts, 2)
            yield* late.arrive
            assert.isUndefined(yield* Tenant.transact(Transaction.get(["paid"])))
            // The next transaction works normally.
            yield* Tenant.transact(Transaction.set(["paid"], Uint8Array.of(2)))
            assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["paid"])), Uint8Array.of(2))
          }).pipe(onTenant(late.backend, "fenced"))
        }).pipe(Effect.scoped)
    )
  }

  itVirtual(
    "a transaction succeeds if its late commit arrives while a later attempt fails",
    () =>
      Effect.gen(function*() {
        const late = yield* makeLateBackend
        deliverAt(late, "paid", "late")
        const attempts = [
          Transaction.set(["paid"], Uint8Array.of(1)),
          Effect.andThen(late.arrive, Effect.fail("declined"))
        ]
        const payOrDecline = Tenant.transact<void, string>(Effect.suspend(() => attempts.shift()!))
        assert.isDefined(yield* Effect.andThen(payOrDecline, check).pipe(onTenant(late.backend, "arrives")))
      })
  )

  itVirtual(
    "a transaction that gives up while its commit can still arrive fails with CommitUnknown",
    () =>
      Effect.gen(function*() {
        const late = yield* makeLateBackend
        yield* Effect.gen(function*() {
          yield* Tenant.transact(Transaction.add(["paid"], 1))
          let commits = 0
          late.delivery = () => commits++ === 0 ? "late" : "refused"
          const error = yield* Effect.flip(Tenant.transact(Transaction.add(["paid"], 1)))
          assert.strictEqual(error.reason._tag, "CommitUnknown")
        }).pipe(onTenant(late.backend, "refused"))
      })
  )

  for (const [end, retry] of [["given up", "full"], ["been interrupted", "refused"]] as const) {
    itVirtual(
      `a late commit is not applied after its transaction has ${end} and another has checked`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          yield* Effect.gen(function*() {
            yield* check
            let commits = 0
            late.delivery = () => commits++ === 0 ? "late" : retry
            assert.isTrue(Exit.isFailure(yield* Effect.exit(Effect.timeout(pay, "1 second"))))
            late.delivery = () => "full"
            assert.strictEqual((yield* Effect.flip(check)).reason._tag, "DiskFull")
            // The commit that rules out the late one is itself delayed.
            late.delivery = inOrder(["late"])
            assert.deepStrictEqual(yield* Effect.all([check, check], { concurrency: 2 }), [undefined, undefined])
            yield* late.arrive
            assert.isUndefined(yield* check)
            assert.isDefined(yield* Effect.andThen(pay, check))
          }).pipe(onTenant(late.backend, "checked"))
        })
    )
  }

  for (const deliveries of [["slow"], ["late", "slow"]] as const) {
    itVirtual(
      `an interrupted transaction is not applied after the next one, if its commits are ${deliveries.join(" and ")}`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          yield* Effect.gen(function*() {
            yield* check
            late.delivery = inOrder([...deliveries])
            yield* Effect.flip(Effect.timeout(pay, "1 second"))
            const [found] = yield* Effect.all([check, Effect.delay(late.arrive, "1 second")], { concurrency: 2 })
            assert.deepStrictEqual([found, yield* check], [Uint8Array.of(1), Uint8Array.of(1)])
          }).pipe(onTenant(late.backend, "interrupted"))
        })
    )
  }

  for (const retry of ["acknowledged", "full"] as const) {
    itVirtual(
      `a late idempotent commit does not overwrite a later write, if its retry is ${retry}`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          const payIdempotently = withAttempt((tx) => {
            tx.isIdempotent = true
            return Transaction.set(["paid"], Uint8Array.of(1))
          })
          yield* Effect.gen(function*() {
            deliverAt(late, "paid", "late", retry)
            yield* Effect.andThen(Effect.ignore(Tenant.transact(payIdempotently)), check)
            // Another layer makes the later write, because this one would write the same commit marker.
            yield* onTenant(late.backend, "idempotent")(Tenant.transact(Transaction.set(["paid"], Uint8Array.of(2))))
            yield* late.arrive
            assert.deepStrictEqual(yield* check, Uint8Array.of(2))
          }).pipe(onTenant(late.backend, "idempotent"))
        })
    )
  }

  itVirtual("an interrupted transaction that only read does not delay the next one", () =>
    Effect.gen(function*() {
      const { backend } = yield* makeLateBackend
      const stall = withAttempt((tx) => Effect.sync(() => Object.assign(tx.driver, { commit: () => Effect.never })))
      yield* Effect.flip(Effect.timeout(Tenant.transact(stall), "1 second")).pipe(
        Effect.andThen(Effect.timeout(pay, "1 second")),
        onTenant(backend, "reader")
      )
    }))

  for (const cause of ["the creation of a marker", "the deletion of a marker"] as const) {
    itVirtual(
      `a transaction that never ran does not report the unknown result of ${cause}`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          yield* Effect.gen(function*() {
            if (cause === "the deletion of a marker") yield* giveUp(late)
            late.delivery = () => "unacknowledged"
            assert.strictEqual((yield* Effect.flip(pay)).reason._tag, "Unavailable")
            late.delivery = inOrder([])
            assert.isUndefined(yield* check)
          }).pipe(onTenant(late.backend, "unknown"))
        })
    )
  }

  itVirtual("a transaction does not report the unknown result of a recovery", () =>
    Effect.gen(function*() {
      const [late, timeline] = [yield* makeLateBackend, new StoreTimeline()]
      yield* Effect.gen(function*() {
        yield* (yield* CurrentTenant).recovery.addStep(
          Effect.delay(Transaction.set(["restored"], Uint8Array.of(1)), 100)
        )
        yield* check
        late.isDown = true
        const payment = yield* Effect.forkChild(pay, { startImmediately: true })
        const deliveries = deliverAt(late, "restored", "late", "full")
        late.isDown = false
        timeline.advance()
        yield* Fiber.join(payment)
        assert.deepStrictEqual([deliveries, yield* check], [[], Uint8Array.of(1)])
      }).pipe(onTenant({ ...late.backend, timeline }, "recovery"))
    }))

  describe("after a transaction has given up with an unknown result", () => {
    itVirtual("the layer recovers from a failover", () =>
      Effect.gen(function*() {
        const [late, timeline] = [yield* makeLateBackend, new StoreTimeline()]
        yield* Effect.gen(function*() {
          yield* giveUp(late)
          timeline.advance()
          // This transaction starts before the steps of the recovery, which need the commit marker's deletion too.
          assert.isUndefined(yield* check)
          assert.isUndefined(yield* Effect.andThen(late.arrive, check))
        }).pipe(onTenant({ ...late.backend, timeline }, "failover"))
      }))

    itVirtual("the layer stops if its tenant is removed", () =>
      Effect.gen(function*() {
        const late = yield* makeLateBackend
        yield* Effect.gen(function*() {
          yield* giveUp(late)
          yield* late.backend.directory.remove(["removed"])
          assert.include((yield* Effect.flip(check)).message, "Its tenant layer has stopped")
        }).pipe(onTenant(late.backend, "removed"))
      }))
  })

  for (
    const [commit, delivery, expected] of [
      ["its acquisition", "unacknowledged", ["CommitUnknown", 10]],
      ["its release", "late", [1, 11]],
      ["its release", "unacknowledged", ["CommitUnknown", 11]]
    ] as const
  ) {
    itVirtual(`a lock ends after a long outage that leaves ${commit} ${delivery}`, () =>
      Effect.gen(function*() {
        class Locker extends DgenServer.Service<Locker>()("Locker", {
          state: Schema.Int,
          messages: { Lock: DgenServer.call({ locks: true, success: Schema.Int }), Add: DgenServer.call() }
        }) {}
        const late = yield* makeLateBackend
        const failNextCommit = () =>
          late.delivery = () => {
            late.isDown = true
            return delivery
          }
        const locked = Locker.layerLocked({
          Lock: (_, n) => {
            if (commit === "its release") failNextCommit()
            return DgenServer.reply(n + 1, n + 1)
          }
        })
        const behaviour = Locker.behaviour({
          init: Effect.succeed(0),
          handlers: {
            Lock: (_, n) => {
              if (commit === "its acquisition") failNextCommit()
              return DgenServer.lock(n)
            },
            Add: (_, n) => DgenServer.reply(undefined, n + 10)
          }
        })
        yield* Effect.gen(function*() {
          const server = yield* Effect.provide(Locker.start(behaviour, { tuid: [1] }), locked)
          const call = yield* Effect.forkChild(server.priorityCall("Lock", undefined, { timeout: "5 minutes" }))
          yield* Effect.sleep("45 seconds")
          late.delivery = inOrder([])
          late.isDown = false
          const outcome = yield* Effect.catchTag(Fiber.join(call), "BackendError", (e) => Effect.succeed(e.reason._tag))
          yield* server.call("Add", undefined, { timeout: "1 minute" })
          assert.deepStrictEqual<unknown>([outcome, yield* server.state], expected)
        }).pipe(Effect.scoped, onTenant(late.backend, "lock"))
      }))
  }

  itVirtual(
    "a late commit of a tenant copy does not overwrite later writes to the target",
    () =>
      Effect.gen(function*() {
        const from = { backend: (yield* makeLateBackend).backend, path: ["from"], name: "from" }
        yield* onTenant(from.backend, "from")(Tenant.transact(Transaction.set(["row"], new Uint8Array([1]))))
        const late = yield* makeLateBackend
        const to = { backend: late.backend, path: ["to"], name: "to" }
        let parts = 0
        const copiesRow = commitWith(setting("row"))
        late.delivery = (request) => copiesRow(request) && parts++ === 0 ? "late" : "acknowledged"
        yield* copy(from, to, { restart: false, progress: () => Effect.void })
        assert.strictEqual(parts, 2)
        yield* onTenant(to.backend, "to")(Effect.gen(function*() {
          yield* Tenant.transact(Transaction.set(["row"], new Uint8Array([2])))
          yield* late.arrive
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["row"])), new Uint8Array([2]))
        }))
      }).pipe(Effect.scoped)
  )
})

describe("a workflow's late commit", () => {
  const Flow = define("Flow")

  const withFlow = (body: Body) =>
    Effect.provide(Layer.provideMerge(Flow.toLayer(() => body), DgenWorkflow.layer(UNCACHED)))

  itVirtual("does not apply an activityTx that is recorded as failed", () =>
    Effect.gen(function*() {
      const late = yield* makeLateBackend
      const deliveries = deliverAt(late, "charged", "late", "full")
      const charge = DgenWorkflow.activityTx({
        name: "charge",
        error: Schema.String,
        execute: Effect.suspend(() =>
          deliveries.length > 0
            ? Transaction.set(["charged"], Uint8Array.of(1))
            : Effect.andThen(late.arrive, Effect.fail("the offer has expired"))
        )
      })
      yield* Effect.gen(function*() {
        assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "the offer has expired")
        assert.strictEqual(yield* Tenant.transact(readCounter("charged")), 0)
      }).pipe(withFlow(Effect.as(charge, "charged")), onTenant(late.backend, "charge"))
    }))

  for (const start of ["queued", "eager"]) {
    itVirtual(
      `does not apply an activityTx that an activity has cancelled, and that is then recorded as failed (${start} start)`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          // With commit markers, the second charge would wait for the first.
          const backend = { ...late.backend, commitCanBeUnknown: false }
          const deliveries = deliverAt(late, "charged", "slow")
          const charge = DgenWorkflow.activityTx({
            name: "charge",
            error: Schema.String,
            execute: Effect.suspend(() =>
              deliveries.length > 0
                ? Transaction.set(["charged"], Uint8Array.of(1))
                : Effect.andThen(late.arrive, Effect.fail("the offer has expired"))
            )
          })
          const pay = step([], "pay", Effect.timeoutOrElse(charge, { duration: "1 second", orElse: () => charge }))
          yield* Effect.gen(function*() {
            // A worker starts executions eagerly once it has found its queue empty.
            yield* start === "eager" ? Effect.sleep("1 second") : Tenant.transact(DgenWorkflow.startTx(Flow, { n: 1 }))
            assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "the offer has expired")
            assert.strictEqual(yield* Tenant.transact(readCounter("charged")), 0)
          }).pipe(withFlow(pay), onTenant(backend, "cancelled"))
        })
    )
  }

  for (const list of [["unacknowledged"], ["late"], ["late", "unacknowledged"], ["unacknowledged", "full"]] as const) {
    itVirtual(
      `loses neither a step nor a signal, if the step's commits are ${list.join(" and ")}`,
      () =>
        Effect.gen(function*() {
          const late = yield* makeLateBackend
          const deliveries = deliverAt(late, "charge", ...list)
          const log: Array<string> = []
          const body = step(log, "charge", openGate(Flow, 1)).pipe(
            Effect.andThen(step(log, "ship", late.arrive)),
            Effect.andThen(DurableClock.sleep({ name: "replay", duration: "1 minute", inMemoryThreshold: 0 })),
            Effect.andThen(DurableDeferred.await(Gate))
          )
          const result = yield* Flow.execute({ n: 1 }).pipe(withFlow(body), onTenant(late.backend, "step"))
          assert.deepStrictEqual([result, log, deliveries], ["open", ["charge", "ship"], []])
        })
    )
  }

  itVirtual("does not drop the clock that an activity has started in the meantime", () =>
    Effect.gen(function*() {
      const late = yield* makeLateBackend
      const [isSent, start] = [Latch.makeUnsafe(), yield* Clock.currentTimeMillis]
      const deliveries = deliverAt(late, "quick", "late", "slow")
      const deliver = late.delivery
      late.delivery = (request) => {
        const delivery = deliver(request)
        if (delivery === "late") isSent.openUnsafe()
        return delivery
      }
      const sleep = DurableClock.sleep({ name: "pause", duration: "30 seconds", inMemoryThreshold: 0 })
      const body = Effect.all([step([], "quick"), step([], "wait", Effect.andThen(isSent.await, sleep))], {
        concurrency: 2
      })
      yield* Effect.gen(function*() {
        yield* Flow.execute({ n: 1 }, { discard: true })
        yield* untilTrue(() => deliveries.length === 0)
        yield* late.arrive
        yield* Flow.execute({ n: 1 })
        // The replay at the deadline would start a clock that is not stored again.
        assert.isBelow(yield* Clock.currentTimeMillis, start + 60_000)
      }).pipe(withFlow(Effect.as(body, "done")), onTenant(late.backend, "clock"))
    }))

  itVirtual("does not undo the end of a timer", () =>
    Effect.gen(function*() {
      const late = yield* makeLateBackend
      const deliveries = deliverAt(late, "pause", "late", "full")
      const log: Array<string> = []
      const body = DurableClock.sleep({ name: "pause", duration: 200, inMemoryThreshold: 0 }).pipe(
        Effect.andThen(step(log, "remind", late.arrive)),
        Effect.andThen(DurableDeferred.await(Gate))
      )
      yield* Effect.gen(function*() {
        yield* Flow.execute({ n: 1 }, { discard: true })
        yield* untilResult(Flow, 1, "Suspended")
        assert.deepStrictEqual([deliveries, log], [[], ["remind"]])
        yield* openGate(Flow, 1)
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
      }).pipe(withFlow(body), onTenant(late.backend, "timer"))
    }))
})
