/** Tests that durable actions run in order and at least once, even if their handler, server or process fails. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Scope } from "effect"
import { Admin, type DgenServer, Tenant } from "effect-dgen"
import { otherTenantLayer, inTenant, captureLogs, scan, makeTests, until } from "../server/support.ts"
import { storeSuite } from "../store.ts"
import { countsOf, kinds, nameOf, newDesk, signOf, tuid, workerOf } from "./support.ts"

const settled = (own: typeof kinds.started.own) =>
  until(countsOf(own), ({ pending, running }) => pending + running === 0)

const itemsOf = ({ runs }: ReturnType<typeof newDesk>) => runs.map(({ item }) => item)

storeSuite((name, backend) => {
  for (const kind of ["started", "hosted"] as const) {
    const { client, kill, own, run } = kinds[kind]
    const live = makeTests(backend, `durable-${kind}`)

    describe(`${name}: durable actions of a ${kind} server`, () => {
      live(
        "durable actions run after their commit, in the requested order, each with a unique id",
        Effect.gen(function*() {
          const desk = newDesk()
          const clerk = yield* run(desk)
          assert.strictEqual(yield* clerk.call("Do", { item: "a+b+c" }), 1)
          yield* clerk.cast("DoCast", { item: "d" })
          yield* clerk.info("DoInfo", { item: "e" })
          yield* clerk.call("Work", { item: "f" })
          yield* clerk.priorityCall("Do", { item: "g" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length === 7)
          yield* settled(own)
          // Out-of-band messages can commit before queued messages, so only the order of the first call's actions is
          // fixed.
          assert.deepStrictEqual(itemsOf(desk).slice(0, 3), ["a", "b", "c"])
          assert.deepStrictEqual(itemsOf(desk).toSorted(), ["a", "b", "c", "d", "e", "f", "g"])
          assert.strictEqual(new Set(desk.runs.map(({ id }) => id)).size, 7)
          for (const { attempt, tuid: of } of desk.runs) {
            assert.strictEqual(attempt, 1)
            assert.deepStrictEqual(of, tuid)
          }
          assert.deepStrictEqual(yield* countsOf(own), { pending: 0, running: 0, finished: 7, dead: 0 })
        })
      )
      live(
        "durable actions of one server run sequentially, and actions of different servers run concurrently",
        Effect.gen(function*() {
          const gates = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
          const desk = newDesk(({ item }) => item === "a" ? Deferred.await(gates[0]!) : Effect.void)
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "a+b" })
          yield* clerk.call("Do", { item: "c" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length === 1)
          if (kind === "hosted") {
            yield* (yield* client(["clerk", 2])).call("Do", { item: "other" })
            yield* until(Effect.sync(() => itemsOf(desk).includes("other")), (is) => is)
          }
          assert.isFalse(itemsOf(desk).includes("b"))
          assert.strictEqual((yield* countsOf(own)).pending, 2)
          yield* Deferred.succeed(gates[0]!, undefined)
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk).filter((item) => item !== "other"), ["a", "b", "c"])
        })
      )
      live(
        "a failed durable action is retried at the head of the outbox with the same id, and is dead after its last attempt",
        Effect.gen(function*() {
          const desk = newDesk(({ attempt, item }) =>
            item === "bad" || item === "slow" && attempt < 3 ? Effect.fail(new Error(`failed: ${item}`)) : Effect.void
          )
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "slow+bad+good" })
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk), ["slow", "slow", "slow", "bad", "bad", "bad", "good"])
          assert.deepStrictEqual(desk.runs.slice(0, 3).map(({ attempt }) => attempt), [1, 2, 3])
          assert.strictEqual(new Set(desk.runs.slice(0, 3).map(({ id }) => id)).size, 1)
          const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(own, { state: "dead" }))
          assert.strictEqual(actions.length, 1)
          const [dead] = actions
          assert.strictEqual(dead!.id, desk.runs[3]!.id)
          assert.deepStrictEqual(dead!.tuid, tuid)
          assert.strictEqual(dead!.tag, "Send")
          assert.strictEqual(dead!.attempts, 3)
          assert.include(dead!.error, "failed: bad")
        })
      )
      live(
        "a requeued dead durable action moves to the end of the outbox, and removeAll deletes the other dead actions",
        Effect.gen(function*() {
          let isMended = false
          const gate = yield* Deferred.make<void>()
          const desk = newDesk(({ item }) =>
            item === "bad" && !isMended
              ? Effect.die(new Error("no"))
              : item === "wait"
              ? Deferred.await(gate)
              : Effect.void
          )
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "bad+bad" })
          yield* settled(own)
          const ids = (yield* Tenant.transact(Admin.durableActions.list(own, { state: "dead" }))).items.map(({ id }) => id)
          assert.strictEqual(ids.length, 2)
          yield* clerk.call("Do", { item: "wait+last" })
          isMended = true
          desk.runs.length = 0
          assert.isTrue(yield* Tenant.transact(Admin.durableActions.requeue(own, ids[0]!)))
          assert.isFalse(yield* Tenant.transact(Admin.durableActions.requeue(own, ids[0]!)))
          assert.isFalse(yield* Tenant.transact(Admin.durableActions.requeue(own, "nobody")))
          assert.strictEqual(yield* Admin.durableActions.removeAll(own), 1)
          yield* Deferred.succeed(gate, undefined)
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk).filter((item) => item !== "wait"), ["last", "bad"])
          assert.strictEqual(desk.runs.at(-1)!.id, ids[0])
          assert.strictEqual(desk.runs.at(-1)!.attempt, 1)
          assert.strictEqual((yield* countsOf(own)).dead, 0)
          // An action that is requeued into an empty outbox runs immediately.
          isMended = false
          yield* clerk.call("Do", { item: "bad" })
          yield* settled(own)
          isMended = true
          const [dead] = (yield* Tenant.transact(Admin.durableActions.list(own, { state: "dead" }))).items
          assert.isTrue(yield* Tenant.transact(Admin.durableActions.requeue(own, dead!.id)))
          yield* settled(own)
          assert.strictEqual((yield* countsOf(own)).dead, 0)
        })
      )
      live(
        "remove and removeAll delete only dead durable actions",
        Effect.gen(function*() {
          const desk = newDesk(({ item }) => item === "bad" ? Effect.fail("no") : Effect.void)
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "good+bad+bad+bad+bad" })
          yield* settled(own)
          const remove = (id: string) => Tenant.transact(Admin.durableActions.remove(own, id))
          const [good, bad] = desk.runs
          assert.deepStrictEqual([yield* remove(good!.id), yield* remove(bad!.id), yield* remove(bad!.id)], [false, true, false])
          assert.strictEqual(yield* Admin.durableActions.removeAll(own, { limit: 1 }), 1)
          assert.strictEqual(yield* Admin.durableActions.removeAll(own), 2)
          assert.deepStrictEqual(yield* countsOf(own), { pending: 0, running: 0, finished: 1, dead: 0 })
        })
      )
      live(
        "halt does not cancel a durable action, and a failed or crashed handler enqueues no durable action",
        Effect.gen(function*() {
          const desk = newDesk()
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "halt" })
          yield* Effect.exit(clerk.call("Do", { item: "no" }))
          yield* clerk.cast("DoCast", { item: "poison" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length === 2)
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk), ["halt", "poison"])
          assert.deepStrictEqual(desk.told, [])
        })
      )
      live(
        "durable actions still run after their server is terminated or killed",
        Effect.gen(function*() {
          const gate = yield* Deferred.make<void>()
          const desk = newDesk(({ item }) => item === "first" ? Deferred.await(gate) : Effect.void)
          const clerk = yield* run(desk)
          yield* clerk.call("Do", { item: "first" })
          yield* clerk.call("End", { item: "bye" })
          if (kind === "hosted") yield* (yield* client(tuid)).call("Do", { item: "again" })
          yield* kill
          assert.deepStrictEqual(yield* scan(tuid), [])
          yield* Deferred.succeed(gate, undefined)
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk), kind === "hosted" ? ["first", "bye", "again"] : ["first", "bye"])
        })
      )
      live(
        "durable actions that are pending at shutdown run in another process",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const begun = yield* Deferred.make<void>()
          const first = newDesk(() => Effect.andThen(Deferred.succeed(begun, undefined), Effect.never))
          const clerk = yield* Scope.provide(run(first, { shutdownGrace: 0 }), scope)
          yield* clerk.call("Do", { item: "a+b" })
          yield* Deferred.await(begun)
          yield* Scope.close(scope, Exit.void)
          // The running action was released without counting an attempt.
          assert.deepStrictEqual(yield* countsOf(own), { pending: 2, running: 0, finished: 0, dead: 0 })
          const second = newDesk()
          yield* inTenant(yield* otherTenantLayer)(workerOf(own, second))
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(second), ["a", "b"])
          assert.strictEqual(second.runs[0]!.id, first.runs[0]!.id)
          assert.strictEqual(second.runs[0]!.attempt, 1)
        })
      )
      live(
        "durable actions run in a process with a worker, and not in a process with consume: false",
        Effect.gen(function*() {
          const here = newDesk()
          if (kind === "started") {
            const sender = yield* run(here, { consume: false })
            yield* sender.priorityCall("Do", { item: "a" })
            assert.strictEqual((yield* countsOf(own)).pending, 1)
            const there = newDesk()
            yield* inTenant(yield* otherTenantLayer)(workerOf(own, there, { concurrency: 1, shutdownGrace: "1 second" }))
            yield* settled(own)
            assert.deepStrictEqual([itemsOf(here), itemsOf(there)], [[], ["a"]])
          }
        })
      )
      live(
        "a durable action that never finishes keeps its lease, blocks its outbox, and is released at shutdown",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const desk = newDesk(({ item }) => item === "stuck" ? Effect.never : Effect.void)
          const clerk = yield* Scope.provide(run(desk, { shutdownGrace: 0 }), scope)
          yield* clerk.call("Do", { item: "stuck+behind" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length === 1)
          // Waits for three lease renewals.
          for (let beats = 0; beats < 3; beats++) {
            const sign = yield* signOf(own, "Send")
            yield* until(signOf(own, "Send"), (next) => next !== sign)
          }
          assert.deepStrictEqual(itemsOf(desk), ["stuck"])
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* countsOf(own)).pending, 2)
        })
      )
      live(
        "a server and its durable actions shut down concurrently within one grace period",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const begun = yield* Deferred.make<void>()
          // The action finishes as soon as the server stops accepting messages.
          const desk = newDesk(() =>
            Effect.andThen(
              Deferred.succeed(begun, undefined),
              until(Effect.exit(clerk.priorityCall("Do", { item: "none" })), Exit.isFailure)
            )
          )
          const clerk: Effect.Success<ReturnType<typeof run>> = yield* Scope.provide(
            run(desk, { shutdownGrace: "1 minute" }),
            scope
          )
          yield* clerk.call("Do", { item: "a" })
          yield* Deferred.await(begun)
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* countsOf(own)).finished, 1)
        })
      )
      live(
        "an invalid or oversized durable action payload counts as a crash of the message that requested it",
        Effect.gen(function*() {
          const { layer, lines } = captureLogs()
          const desk = newDesk()
          yield* Effect.gen(function*() {
            const clerk = yield* run(desk, { deadLetterThreshold: 1 })
            const wrong = yield* Effect.flip(clerk.call("Wrong", { item: "a" }))
            assert.strictEqual(wrong._tag, "DeadLettered")
            assert.include(String(wrong.message), "does not match its schema at \"item\"")
            const long = yield* Effect.flip(clerk.call("Long", { chars: 4_100_000 }))
            assert.strictEqual(long._tag, "DeadLettered")
            assert.include(String(long.message), "PayloadTooLarge")
            yield* clerk.call("Long", { chars: 3_900_000 })
            yield* clerk.call("Long", { chars: 250_000 })
            yield* clerk.call("Do", { item: "after" })
            yield* settled(own)
            assert.deepStrictEqual(desk.runs.map(({ item }) => item.length), [3_900_000, 250_000, 5])
          }).pipe(Effect.provide(layer))
          assert.isTrue(lines.some((line) => line.includes("PayloadTooLarge")))
        })
      )
      live(
        "redacted parts of a durable action reach its handler and appear in no listing or log",
        Effect.gen(function*() {
          const { layer, lines } = captureLogs()
          const desk = newDesk(({ item }) => item.startsWith("bill fails") ? Effect.fail("no") : Effect.void)
          yield* Effect.gen(function*() {
            const clerk = yield* run(desk)
            yield* clerk.call("Do", { item: "bill fails" })
            yield* until(Effect.sync(() => desk.runs.length), (length) => length > 0)
            assert.strictEqual(desk.runs[0]!.item, "bill fails hush")
            const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(own))
            assert.strictEqual(actions.length, 1)
            assert.notInclude(JSON.stringify(actions), "hush")
            assert.notInclude(String(actions.map(({ payload }) => payload)), "hush")
          }).pipe(Effect.provide(layer))
          assert.isFalse(lines.some((line) => line.includes("hush")))
        })
      )
      live(
        "Admin.durableActions.list pages through all durable actions, including those behind the outbox head",
        Effect.gen(function*() {
          const desk = newDesk(() => Effect.never)
          const scope = yield* Scope.fork(yield* Effect.scope)
          const clerk = yield* Scope.provide(run(desk, { shutdownGrace: 0 }), scope)
          yield* clerk.call("Do", { item: "a+b+c+d" })
          yield* clerk.call("Do", { item: "bare" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length === 1)
          const items: Array<unknown> = []
          let cursor: string | undefined
          do {
            const page: Admin.Page<any> = yield* Tenant.transact(Admin.durableActions.list(own, { limit: 2, cursor }))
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
          const { items: actions } = yield* Tenant.transact(Admin.durableActions.list(own, { state: "pending" }))
          assert.strictEqual(actions.length, 4)
          yield* Scope.close(scope, Exit.void)
        })
      )
      live(
        "Admin.jobs manages durable actions without their definition, hides redacted parts and preserves the order",
        Effect.gen(function*() {
          let isMended = false
          const gate = yield* Deferred.make<void>()
          const desk = newDesk(({ item }) =>
            item === "bad" && !isMended ? Effect.fail("no") : item === "wait" ? Deferred.await(gate) : Effect.void
          )
          const clerk = yield* run(desk)
          const typeOf = (tag: string) => ["effect-dgen/durable", nameOf(own), tag]
          yield* clerk.call("Do", { item: "bill me" })
          yield* settled(own)
          const billed = yield* until(
            Tenant.transact(Admin.jobs.list(typeOf("Bill"), { values: true })),
            ({ items: [job] }) => job?.data._tag === "Shown"
          )
          assert.notInclude(JSON.stringify(billed), "hush")
          yield* clerk.call("Do", { item: "bad" })
          yield* settled(own)
          const [dead] = (yield* Tenant.transact(Admin.durableActions.list(own, { state: "dead" }))).items
          yield* clerk.call("Do", { item: "wait+gone+last" })
          yield* until(Effect.sync(() => itemsOf(desk).includes("wait")), (is) => is)
          isMended = true
          assert.strictEqual(yield* Tenant.transact(Admin.jobs.requeue(typeOf("Send"), dead!.id)), "pending")
          // Removing the running action lets the next action start.
          const running = (yield* Tenant.transact(Admin.durableActions.list(own, { state: "running" }))).items
          yield* Tenant.transact(Admin.jobs.remove(typeOf("Send"), running[0]!.id))
          yield* settled(own)
          assert.deepStrictEqual(itemsOf(desk).slice(-3), ["gone", "last", "bad"])
          assert.deepStrictEqual(yield* countsOf(own), { pending: 0, running: 0, finished: 4, dead: 0 })
        })
      )
      live(
        "durable action operations and layerDurable reject invalid arguments with InvalidOption",
        Effect.gen(function*() {
          const refused = (asked: Effect.Effect<unknown, DgenServer.InvalidOption, any>) =>
            Effect.map(
              Effect.flip(Tenant.transact(asked) as Effect.Effect<unknown, DgenServer.InvalidOption, Tenant.Tenant>),
              ({ _tag, option }) => [_tag, option]
            )
          const rejectedRemoveAll = (options: any) =>
            Effect.map(Effect.flip(Admin.durableActions.removeAll(own, options)), (error: any) => [error._tag, error.option])
          const durable: any = Admin.durableActions
          assert.deepStrictEqual(yield* refused(durable.list(own, { limit: 0 })), ["InvalidOption", "limit"])
          assert.deepStrictEqual(yield* refused(durable.list(own, { state: "lost" })), ["InvalidOption", "state"])
          assert.deepStrictEqual(yield* refused(durable.list(own, { cursor: "\u0000" })), ["InvalidOption", "cursor"])
          assert.deepStrictEqual(yield* refused(durable.list(own, 7)), ["InvalidOption", "options"])
          assert.deepStrictEqual(yield* refused(durable.requeue(own, 7)), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* refused(durable.requeue(own, "\ud800")), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* rejectedRemoveAll({ limit: 1.5 }), ["InvalidOption", "limit"])
          assert.deepStrictEqual(yield* rejectedRemoveAll({ tuid: ["one"] }), ["InvalidOption", "tuid"])
          assert.deepStrictEqual(yield* rejectedRemoveAll(null), ["InvalidOption", "options"])
          assert.deepStrictEqual(yield* refused(durable.remove(own, 7)), ["InvalidOption", "id"])
          assert.deepStrictEqual(yield* refused(durable.list(nameOf(own))), ["InvalidOption", "definition"])
          const layer = (options: any) => Effect.flip(Effect.scoped(workerOf(own, newDesk(), options)))
          assert.strictEqual((yield* layer({ concurrency: 0 })).option, "concurrency")
          assert.strictEqual((yield* layer({ shutdownGrace: "soon" })).option, "shutdownGrace")
          assert.strictEqual((yield* layer(7)).option, "options")
        })
      )
      live(
        "under concurrent load, each durable action runs once, in the order of its server's outbox",
        Effect.gen(function*() {
          const desk = newDesk()
          const clerks = kind === "hosted" ? 8 : 1
          yield* run(desk)
          const sends = Array.from({ length: clerks }, (_, clerk) =>
            Effect.gen(function*() {
              const sender = yield* client(["clerk", clerk + 1])
              for (let i = 0; i < 20; i++) {
                yield* i % 2 === 0
                  ? sender.cast("DoCast", { item: `${i}` })
                  : sender.call("Do", { item: `${i}` }, { timeout: "1 minute" })
              }
            }))
          yield* Effect.all(sends, { concurrency: "unbounded" })
          yield* until(Effect.sync(() => desk.runs.length), (length) => length >= clerks * 20)
          yield* settled(own)
          for (let clerk = 1; clerk <= clerks; clerk++) {
            const own = desk.runs.filter(({ tuid }) => tuid[1] === clerk).map(({ item }) => Number(item))
            assert.deepStrictEqual(own, Array.from({ length: 20 }, (_, i) => i))
          }
        })
      )
      live(
        "a durable action stops when its scope closes, even if its own handler closes the scope",
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Effect.scope)
          const closed = yield* Deferred.make<void>()
          const desk = newDesk(() =>
            Effect.andThen(Effect.forkDetach(Scope.close(scope, Exit.void)), Deferred.succeed(closed, undefined))
          )
          const clerk = yield* Scope.provide(run(desk), scope)
          yield* Effect.exit(clerk.call("Do", { item: "a" }))
          yield* Deferred.await(closed)
          yield* Scope.close(scope, Exit.void)
          assert.strictEqual((yield* countsOf(own)).running, 0)
        })
      )
    })
  }
})
