/** Tests that durable actions run in order and at least once, even if their handler, server or process fails. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Scope } from "effect"
import { Admin, type DgenServer, Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer, scan, until } from "../../support.ts"
import { actionCounts, definitionName, kinds, makeRecorder, readHeartbeat, startWorker, tuid } from "./support.ts"

const untilDrained = (definition: typeof kinds.started.definition) =>
  until(actionCounts(definition), ({ pending, running }) => pending + running === 0)

const recordedItems = ({ runs }: ReturnType<typeof makeRecorder>) => runs.map(({ item }) => item)

storeSuite((name, backend) => {
  for (const kind of ["started", "hosted"] as const) {
    const { client, kill, definition, run } = kinds[kind]
    const live = makeTests(backend, `durable-${kind}`)

    describe(`${name}: durable actions of a ${kind} server`, () => {
      live(
        "durable actions run after their commit, in the requested order, each with a unique id",
        Effect.gen(function*() {
          const recorder = makeRecorder()
          const mailer = yield* run(recorder)
          assert.strictEqual(yield* mailer.call("Submit", { item: "a+b+c" }), 1)
          yield* mailer.cast("SubmitCast", { item: "d" })
          yield* mailer.info("SubmitInfo", { item: "e" })
          yield* mailer.call("Work", { item: "f" })
          yield* mailer.priorityCall("Submit", { item: "g" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length === 7)
          yield* untilDrained(definition)
          // Out-of-band messages can commit before queued messages, so only the order of the first call's actions is
          // fixed.
          assert.deepStrictEqual(recordedItems(recorder).slice(0, 3), ["a", "b", "c"])
          assert.deepStrictEqual(recordedItems(recorder).toSorted(), ["a", "b", "c", "d", "e", "f", "g"])
          assert.strictEqual(new Set(recorder.runs.map(({ id }) => id)).size, 7)
          for (const { attempt, tuid: runTuid } of recorder.runs) {
            assert.strictEqual(attempt, 1)
            assert.deepStrictEqual(runTuid, tuid)
          }
          assert.deepInclude(yield* actionCounts(definition), { pending: 0, running: 0, finished: 7, dead: 0 })
        })
      )
      live(
        "durable actions of one server run sequentially, and actions of different servers run concurrently",
        Effect.gen(function*() {
          const gates = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
          const recorder = makeRecorder(({ item }) => item === "a" ? Deferred.await(gates[0]!) : Effect.void)
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "a+b" })
          yield* mailer.call("Submit", { item: "c" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length === 1)
          if (kind === "hosted") {
            yield* (yield* client(["mailer", 2])).call("Submit", { item: "other" })
            yield* until(Effect.sync(() => recordedItems(recorder).includes("other")), (hasRun) => hasRun)
          }
          assert.isFalse(recordedItems(recorder).includes("b"))
          assert.strictEqual((yield* actionCounts(definition)).pending, 2)
          yield* Deferred.succeed(gates[0]!, undefined)
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(recorder).filter((item) => item !== "other"), ["a", "b", "c"])
        })
      )
      live(
        "a failed durable action is retried at the head of the outbox with the same id, and is dead after its last attempt",
        Effect.gen(function*() {
          const recorder = makeRecorder(({ attempt, item }) =>
            item === "bad" || item === "slow" && attempt < 3 ? Effect.fail(new Error(`failed: ${item}`)) : Effect.void
          )
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "slow+bad+good" })
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(recorder), ["slow", "slow", "slow", "bad", "bad", "bad", "good"])
          assert.deepStrictEqual(recorder.runs.slice(0, 3).map(({ attempt }) => attempt), [1, 2, 3])
          assert.strictEqual(new Set(recorder.runs.slice(0, 3).map(({ id }) => id)).size, 1)
          const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(definition, { state: "dead" }))
          assert.strictEqual(actions.length, 1)
          const [dead] = actions
          assert.strictEqual(dead!.id, recorder.runs[3]!.id)
          assert.deepStrictEqual(dead!.tuid, tuid)
          assert.strictEqual(dead!.tag, "Send")
          assert.strictEqual(dead!.attempts, 3)
          assert.include(dead!.error, "failed: bad")
        })
      )
      live(
        "a requeued dead durable action moves to the end of the outbox, and removeAll deletes the other dead actions",
        Effect.gen(function*() {
          let isFixed = false
          const gate = yield* Deferred.make<void>()
          const recorder = makeRecorder(({ item }) =>
            item === "bad" && !isFixed
              ? Effect.die(new Error("no"))
              : item === "wait"
              ? Deferred.await(gate)
              : Effect.void
          )
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "bad+bad" })
          yield* untilDrained(definition)
          const ids = (yield* Tenant.transact(Admin.durableActions.list(definition, { state: "dead" }))).items.map((
            { id }
          ) => id)
          assert.strictEqual(ids.length, 2)
          yield* mailer.call("Submit", { item: "wait+last" })
          isFixed = true
          recorder.runs.length = 0
          yield* Tenant.transact(Admin.durableActions.requeue(definition, ids[0]!))
          assert.deepInclude(
            yield* Effect.flip(Tenant.transact(Admin.durableActions.requeue(definition, ids[0]!))),
            { _tag: "NameNotFound", kind: "dead durable action" }
          )
          assert.deepInclude(
            yield* Effect.flip(Tenant.transact(Admin.durableActions.requeue(definition, "unknown"))),
            { _tag: "NameNotFound", kind: "dead durable action" }
          )
          assert.strictEqual(yield* Admin.durableActions.removeAll(definition), 1)
          yield* Deferred.succeed(gate, undefined)
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(recorder).filter((item) => item !== "wait"), ["last", "bad"])
          assert.strictEqual(recorder.runs.at(-1)!.id, ids[0])
          assert.strictEqual(recorder.runs.at(-1)!.attempt, 1)
          assert.strictEqual((yield* actionCounts(definition)).dead, 0)
          // An action that is requeued into an empty outbox runs immediately.
          isFixed = false
          yield* mailer.call("Submit", { item: "bad" })
          yield* untilDrained(definition)
          isFixed = true
          const [dead] = (yield* Tenant.transact(Admin.durableActions.list(definition, { state: "dead" }))).items
          yield* Tenant.transact(Admin.durableActions.requeue(definition, dead!.id))
          yield* untilDrained(definition)
          assert.strictEqual((yield* actionCounts(definition)).dead, 0)
        })
      )
      live(
        "requeueAll runs each dead durable action once more, even if it fails again",
        Effect.gen(function*() {
          let isFixed = false
          const recorder = makeRecorder(({ item }) => item === "bad" && !isFixed ? Effect.fail("no") : Effect.void)
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "good+bad+bad+bad" })
          yield* untilDrained(definition)
          assert.strictEqual(yield* Admin.durableActions.requeueAll(definition), 3)
          yield* untilDrained(definition)
          assert.deepInclude(yield* actionCounts(definition), { pending: 0, running: 0, finished: 1, dead: 3 })
          isFixed = true
          assert.strictEqual(yield* Admin.durableActions.requeueAll(definition), 3)
          yield* untilDrained(definition)
          assert.deepInclude(yield* actionCounts(definition), { pending: 0, running: 0, finished: 4, dead: 0 })
          assert.strictEqual(yield* Admin.durableActions.requeueAll(definition), 0)
        })
      )
      live(
        "remove and removeAll delete only dead durable actions",
        Effect.gen(function*() {
          const recorder = makeRecorder(({ item }) => item === "bad" ? Effect.fail("no") : Effect.void)
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "good+bad+bad+bad+bad" })
          yield* untilDrained(definition)
          const remove = (id: string) =>
            Tenant.transact(Admin.durableActions.remove(definition, id)).pipe(
              Effect.as(true),
              Effect.catchTag("NameNotFound", () => Effect.succeed(false))
            )
          const [good, bad] = recorder.runs
          assert.deepStrictEqual(
            [yield* remove(good!.id), yield* remove(bad!.id), yield* remove(bad!.id)],
            [false, true, false]
          )
          assert.strictEqual(yield* Admin.durableActions.removeAll(definition, { limit: 1 }), 1)
          assert.strictEqual(yield* Admin.durableActions.removeAll(definition), 2)
          assert.deepInclude(yield* actionCounts(definition), { pending: 0, running: 0, finished: 1, dead: 0 })
        })
      )
      live(
        "halt does not cancel a durable action, and a failed or crashed handler enqueues no durable action",
        Effect.gen(function*() {
          const recorder = makeRecorder()
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "halt" })
          yield* Effect.exit(mailer.call("Submit", { item: "no" }))
          yield* mailer.cast("SubmitCast", { item: "poison" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length === 2)
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(recorder), ["halt", "poison"])
          assert.deepStrictEqual(recorder.notified, [])
        })
      )
      live(
        "durable actions still run after their server is terminated or killed",
        Effect.gen(function*() {
          const gate = yield* Deferred.make<void>()
          const recorder = makeRecorder(({ item }) => item === "first" ? Deferred.await(gate) : Effect.void)
          const mailer = yield* run(recorder)
          yield* mailer.call("Submit", { item: "first" })
          yield* mailer.call("End", { item: "bye" })
          if (kind === "hosted") yield* (yield* client(tuid)).call("Submit", { item: "again" })
          yield* kill
          assert.deepStrictEqual(yield* scan(tuid), [])
          yield* Deferred.succeed(gate, undefined)
          yield* untilDrained(definition)
          assert.deepStrictEqual(
            recordedItems(recorder),
            kind === "hosted" ? ["first", "bye", "again"] : ["first", "bye"]
          )
        })
      )
      live(
        "durable actions that are pending at shutdown run in another process",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const started = yield* Deferred.make<void>()
          const first = makeRecorder(() => Effect.andThen(Deferred.succeed(started, undefined), Effect.never))
          const mailer = yield* Scope.provide(run(first, { shutdownGrace: 0 }), scope)
          yield* mailer.call("Submit", { item: "a+b" })
          yield* Deferred.await(started)
          yield* Scope.close(scope, Exit.void)
          // The running action was released without counting an attempt.
          assert.deepInclude(yield* actionCounts(definition), { pending: 2, running: 0, finished: 0, dead: 0 })
          const second = makeRecorder()
          yield* inTenant(yield* otherTenantLayer)(startWorker(definition, second))
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(second), ["a", "b"])
          assert.strictEqual(second.runs[0]!.id, first.runs[0]!.id)
          assert.strictEqual(second.runs[0]!.attempt, 1)
        })
      )
      // Only `start` has the option `consume`.
      if (kind === "started") {
        live(
          "durable actions run in a process with a worker, and not in a process with consume: false",
          Effect.gen(function*() {
            const local = makeRecorder()
            const sender = yield* run(local, { consume: false })
            yield* sender.priorityCall("Submit", { item: "a" })
            assert.strictEqual((yield* actionCounts(definition)).pending, 1)
            const remote = makeRecorder()
            yield* inTenant(yield* otherTenantLayer)(
              startWorker(definition, remote, { concurrency: 1, shutdownGrace: "1 second" })
            )
            yield* untilDrained(definition)
            assert.deepStrictEqual([recordedItems(local), recordedItems(remote)], [[], ["a"]])
          })
        )
      }
      live(
        "a durable action that never finishes keeps its lease, blocks its outbox, and is released at shutdown",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const recorder = makeRecorder(({ item }) => item === "stuck" ? Effect.never : Effect.void)
          const mailer = yield* Scope.provide(run(recorder, { shutdownGrace: 0 }), scope)
          yield* mailer.call("Submit", { item: "stuck+behind" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length === 1)
          // Waits for three lease renewals.
          for (let renewals = 0; renewals < 3; renewals++) {
            const heartbeat = yield* readHeartbeat(definition, "Send")
            yield* until(readHeartbeat(definition, "Send"), (next) => next !== heartbeat)
          }
          assert.deepStrictEqual(recordedItems(recorder), ["stuck"])
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* actionCounts(definition)).pending, 2)
        })
      )
      live(
        "a server and its durable actions shut down concurrently within one grace period",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const started = yield* Deferred.make<void>()
          // The action finishes as soon as the server stops accepting messages.
          const recorder = makeRecorder(() =>
            Effect.andThen(
              Deferred.succeed(started, undefined),
              until(Effect.exit(mailer.priorityCall("Submit", { item: "none" })), Exit.isFailure)
            )
          )
          const mailer: Effect.Success<ReturnType<typeof run>> = yield* Scope.provide(
            run(recorder, { shutdownGrace: "1 minute" }),
            scope
          )
          yield* mailer.call("Submit", { item: "a" })
          yield* Deferred.await(started)
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* actionCounts(definition)).finished, 1)
        })
      )
      live.slow(
        "an invalid or oversized durable action payload counts as a crash of the message that requested it",
        Effect.gen(function*() {
          const { layer, lines } = captureLogs()
          const recorder = makeRecorder()
          yield* Effect.gen(function*() {
            const mailer = yield* run(recorder, { deadLetterThreshold: 1 })
            const wrong = yield* Effect.flip(mailer.call("Invalid", { item: "a" }))
            assert.strictEqual(wrong._tag, "DeadLettered")
            assert.include(String(wrong.message), "does not match its schema at \"item\"")
            const long = yield* Effect.flip(mailer.call("Long", { chars: 4_100_000 }))
            assert.strictEqual(long._tag, "DeadLettered")
            assert.include(String(long.message), "PayloadTooLarge")
            yield* mailer.call("Long", { chars: 3_900_000 })
            yield* mailer.call("Long", { chars: 250_000 })
            yield* mailer.call("Submit", { item: "after" })
            yield* untilDrained(definition)
            assert.deepStrictEqual(recorder.runs.map(({ item }) => item.length), [3_900_000, 250_000, 5])
          }).pipe(Effect.provide(layer))
          assert.isTrue(lines.some((line) => line.includes("PayloadTooLarge")))
        })
      )
      live(
        "redacted parts of a durable action reach its handler and appear in no listing or log",
        Effect.gen(function*() {
          const { layer, lines } = captureLogs()
          const recorder = makeRecorder(({ item }) => item.startsWith("bill fails") ? Effect.fail("no") : Effect.void)
          yield* Effect.gen(function*() {
            const mailer = yield* run(recorder)
            yield* mailer.call("Submit", { item: "bill fails" })
            yield* until(Effect.sync(() => recorder.runs.length), (length) => length > 0)
            assert.strictEqual(recorder.runs[0]!.item, "bill fails hunter2")
            const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(definition))
            assert.strictEqual(actions.length, 1)
            assert.notInclude(JSON.stringify(actions), "hunter2")
            assert.notInclude(String(actions.map(({ payload }) => payload)), "hunter2")
          }).pipe(Effect.provide(layer))
          assert.isFalse(lines.some((line) => line.includes("hunter2")))
        })
      )
      live(
        "Admin.durableActions.list pages through all durable actions, including those behind the outbox head",
        Effect.gen(function*() {
          const recorder = makeRecorder(() => Effect.never)
          const scope = yield* Scope.fork(yield* Effect.scope)
          const mailer = yield* Scope.provide(run(recorder, { shutdownGrace: 0 }), scope)
          yield* mailer.call("Submit", { item: "a+b+c+d" })
          yield* mailer.call("Submit", { item: "bare" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length === 1)
          const items: Array<unknown> = []
          let cursor: string | undefined
          do {
            const page: Admin.Page<any> = yield* Tenant.transact(
              Admin.durableActions.list(definition, { limit: 2, cursor })
            )
            assert.isAtMost(page.items.length, 2)
            items.push(
              ...page.items.map(({ payload, state, tag, tuid }) => [tag, state, payload.success?.item, tuid])
            )
            cursor = page.cursor
          } while (cursor !== undefined)
          assert.deepStrictEqual(items, [
            ["Send", "running", "a", tuid],
            ["Send", "pending", "b", tuid],
            ["Send", "pending", "c", tuid],
            ["Send", "pending", "d", tuid],
            ["Bare", "pending", undefined, tuid]
          ])
          const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(definition, { state: "pending" }))
          assert.strictEqual(actions.length, 4)
          yield* Scope.close(scope, Exit.void)
        })
      )
      live(
        "Admin.jobs manages durable actions without their definition, hides redacted parts and preserves the order",
        Effect.gen(function*() {
          let isFixed = false
          const gate = yield* Deferred.make<void>()
          const recorder = makeRecorder(({ item }) =>
            item === "bad" && !isFixed ? Effect.fail("no") : item === "wait" ? Deferred.await(gate) : Effect.void
          )
          const mailer = yield* run(recorder)
          const jobType = (tag: string) => ["effect-dgen/durable", definitionName(definition), tag]
          yield* mailer.call("Submit", { item: "bill me" })
          yield* untilDrained(definition)
          const billed = yield* until(
            Tenant.transact(Admin.jobs.list(jobType("Bill"), { values: true })),
            ({ items: [job] }) => job?.data._tag === "Shown"
          )
          assert.notInclude(JSON.stringify(billed), "hunter2")
          yield* mailer.call("Submit", { item: "bad" })
          yield* untilDrained(definition)
          const [dead] = (yield* Tenant.transact(Admin.durableActions.list(definition, { state: "dead" }))).items
          yield* mailer.call("Submit", { item: "wait+gone+last" })
          yield* until(Effect.sync(() => recordedItems(recorder).includes("wait")), (hasRun) => hasRun)
          isFixed = true
          assert.strictEqual(yield* Tenant.transact(Admin.jobs.requeue(jobType("Send"), dead!.id)), "pending")
          const running = (yield* Tenant.transact(Admin.durableActions.list(definition, { state: "running" }))).items
          // A requeue would repeat the running action even if it succeeds.
          const refusal = yield* Effect.flip(Tenant.transact(Admin.jobs.requeue(jobType("Send"), running[0]!.id)))
          assert.include(refusal.message, "is running")
          // Removing the running action lets the next action start.
          yield* Tenant.transact(Admin.jobs.remove(jobType("Send"), running[0]!.id))
          yield* untilDrained(definition)
          assert.deepStrictEqual(recordedItems(recorder).slice(-3), ["gone", "last", "bad"])
          assert.deepInclude(yield* actionCounts(definition), { pending: 0, running: 0, finished: 4, dead: 0 })
        })
      )
      live(
        "durable action operations and layerDurable reject invalid arguments with InvalidOption",
        Effect.gen(function*() {
          const rejection = (operation: Effect.Effect<unknown, DgenServer.InvalidOption, any>) =>
            Effect.map(
              Effect.flip(
                Tenant.transact(operation) as Effect.Effect<unknown, DgenServer.InvalidOption, Tenant.Tenant>
              ),
              ({ _tag, option }) => [_tag, option]
            )
          const rejectedRemoveAll = (options: any) =>
            Effect.map(
              Effect.flip(Admin.durableActions.removeAll(definition, options)),
              (error: any) => [error._tag, error.option]
            )
          const durable: any = Admin.durableActions
          assert.deepStrictEqual(yield* rejection(durable.list(definition, { limit: 0 })), ["InvalidOption", "limit"])
          assert.deepStrictEqual(yield* rejection(durable.list(definition, { state: "lost" })), [
            "InvalidOption",
            "state"
          ])
          assert.deepStrictEqual(yield* rejection(durable.list(definition, { cursor: "\u0000" })), [
            "InvalidOption",
            "cursor"
          ])
          assert.deepStrictEqual(yield* rejection(durable.list(definition, 7)), ["InvalidOption", "options"])
          assert.deepStrictEqual(yield* rejection(durable.requeue(definition, 7)), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* rejection(durable.requeue(definition, "\ud800")), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* rejectedRemoveAll({ limit: 1.5 }), ["InvalidOption", "limit"])
          assert.deepStrictEqual(yield* rejectedRemoveAll({ tuid: ["one"] }), ["InvalidOption", "tuid"])
          assert.deepStrictEqual(yield* rejectedRemoveAll(null), ["InvalidOption", "options"])
          assert.deepStrictEqual(yield* rejection(durable.remove(definition, 7)), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* rejection(durable.list(7 as never)), [
            "InvalidOption",
            "definition"
          ])
          const layer = (options: any) => Effect.flip(Effect.scoped(startWorker(definition, makeRecorder(), options)))
          assert.strictEqual((yield* layer({ concurrency: 0 })).option, "concurrency")
          assert.strictEqual((yield* layer({ shutdownGrace: "soon" })).option, "shutdownGrace")
          assert.strictEqual((yield* layer(7)).option, "options")
        })
      )
      live.slow(
        "under concurrent load, each durable action runs once, in the order of its server's outbox",
        Effect.gen(function*() {
          const recorder = makeRecorder()
          const serverCount = kind === "hosted" ? 8 : 1
          yield* run(recorder)
          const sends = Array.from({ length: serverCount }, (_, mailer) =>
            Effect.gen(function*() {
              const sender = yield* client(["mailer", mailer + 1])
              for (let i = 0; i < 20; i++) {
                yield* i % 2 === 0
                  ? sender.cast("SubmitCast", { item: `${i}` })
                  : sender.call("Submit", { item: `${i}` }, { timeout: "1 minute" })
              }
            }))
          yield* Effect.all(sends, { concurrency: "unbounded" })
          yield* until(Effect.sync(() => recorder.runs.length), (length) => length >= serverCount * 20)
          yield* untilDrained(definition)
          for (let mailer = 1; mailer <= serverCount; mailer++) {
            const items = recorder.runs.filter(({ tuid }) => tuid[1] === mailer).map(({ item }) => Number(item))
            assert.deepStrictEqual(items, Array.from({ length: 20 }, (_, i) => i))
          }
        })
      )
      live(
        "a durable action stops when its scope closes, even if its own handler closes the scope",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const closed = yield* Deferred.make<void>()
          const recorder = makeRecorder(() =>
            Effect.andThen(Effect.forkDetach(Scope.close(scope, Exit.void)), Deferred.succeed(closed, undefined))
          )
          const mailer = yield* Scope.provide(run(recorder), scope)
          yield* Effect.exit(mailer.call("Submit", { item: "a" }))
          yield* Deferred.await(closed)
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* actionCounts(definition)).running, 0)
        })
      )
    })
  }
})
