/** Tests that a requeue of all dead durable actions keeps the order in which each server requested them. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Logger, Schema } from "effect"
import { Admin, DgenServer, Tenant, type Transaction } from "effect-dgen"
import { writeJob } from "../../../../src/internal/jobs/storage/indexes.ts"
import { JobRows, type StoredJobRow } from "../../../../src/internal/jobs/storage/row.ts"
import { actionJobScope, actionJobType } from "../../../../src/internal/server/features/outbox/storage.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { completeWarning } from "../../../../src/internal/tools/admin/operation/operation.ts"
import { describeLeftOfServer, warnOfServer } from "../../../../src/internal/tools/admin/servers/deadActionWarning.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { makeTests, until } from "../../support.ts"

const action = DgenServer.durable({ payload: Schema.Int, maxAttempts: 1 })

class Seat extends DgenServer.Service<Seat>()("Seat", {
  hosted: true,
  state: Schema.Int,
  messages: { Toggle: DgenServer.call({ payload: Schema.Int }) },
  actions: { Grant: action, Revoke: action }
}) {}

const MONTH_MILLIS = 31 * 86_400_000

const range = (length: number) => Array.from({ length }, (_, index) => index)

/** Requests a number of actions, which alternate between the two tags and are numbered from 0. */
const seat = Seat.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Toggle: (count, first) => {
      const actions = range(count).map((i) => Seat.action((first + i) % 2 === 0 ? "Grant" : "Revoke", first + i))
      return DgenServer.reply(undefined, first + count, actions)
    }
  }
})

const drained = until(
  Tenant.transact(Admin.durableActions.counts(Seat)),
  ({ pending, running }) => pending + running === 0
)
const toggle = (id: number, count: number) =>
  Effect.flatMap(Seat.client({ tuid: [id] }), (client) => client.call("Toggle", count))
const dead = Effect.map(Tenant.transact(Admin.durableActions.list(Seat, { state: "dead" })), ({ items }) => items)

/** Starts a host whose provider is down until `recover`, which returns what then reaches the provider, by server. */
const startOutage = Effect.gen(function*() {
  let isDown = true
  const received: Array<Array<number>> = []
  const send = (number: number, { tuid }: DgenServer.DurableContext) =>
    Effect.suspend(() =>
      isDown ? Effect.fail("down") : Effect.sync(() => void (received[tuid[0] as number] ??= []).push(number))
    )
  yield* Layer.build(Layer.provide(Seat.layerHost(seat), Seat.layerActions({ Grant: send, Revoke: send })))
  return <E>(requeue: Effect.Effect<number, E, Tenant.Tenant>) =>
    Effect.gen(function*() {
      yield* drained
      isDown = false
      const count = yield* requeue
      yield* drained
      assert.strictEqual(count, received.flat().length)
      return received
    })
})

/** Rewrites the row of each dead action. `change` receives the action's number and the present time. */
const rewriteDead = Effect.fnUntraced(function*(change: (number: number, now: number) => Partial<StoredJobRow>) {
  const now = yield* Clock.currentTimeMillis
  for (const { id, payload, tag } of yield* dead) {
    const number = yield* Effect.fromResult(payload)
    yield* Tenant.transact(withAttempt((tx) => {
      const scope = actionJobScope(tx, "Seat", tag)
      return Effect.map(
        JobRows.of(scope.keys).get(tx, [id]),
        (row) => writeJob(scope, id, row, { ...row!, ...change(number, now) })
      )
    }))
  }
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "durable-requeue")
  const requeueAll = Admin.durableActions.requeueAll(Seat)

  describe(`${name}: requeuing all durable actions`, () => {
    live(
      "requeueAll runs the dead actions of each server in the order in which they were requested",
      Effect.gen(function*() {
        const recover = yield* startOutage
        for (const id of [0, 1, 0, 2, 0, 1]) yield* Effect.andThen(toggle(id, 3), drained)
        assert.deepStrictEqual(yield* recover(requeueAll), [range(9), range(6), range(3)])
      })
    )

    live(
      "an action that has been dead for over 30 days needs force, and the later ones of its server do not overtake it",
      Effect.gen(function*() {
        const recover = yield* startOutage
        yield* Effect.all([toggle(0, 3), toggle(1, 1), drained])
        yield* rewriteDead((number, now) => ({ endedAt: number === 1 ? now - MONTH_MILLIS : now }))
        const { id } = (yield* dead).find(({ tag }) => tag === "Revoke")!
        const type = actionJobType("Seat", "Revoke")
        const refusals: ReadonlyArray<Effect.Effect<unknown, Error, Transaction.Transaction>> = [
          Admin.durableActions.requeue(Seat, id),
          Admin.durableActions.requeue("Seat", id),
          Admin.jobs.requeue(type, id)
        ]
        for (const requeue of refusals) {
          assert.include((yield* Effect.flip(Tenant.transact(requeue))).message, "--force")
        }
        assert.strictEqual(yield* Admin.jobs.requeueAll(type), 0)

        const lines: Array<string> = []
        const logger = Logger.layer([Logger.make(({ message }) => lines.push(String(message)))])
        assert.strictEqual(yield* Effect.provide(requeueAll, logger), 1)
        assert.include(lines.join(), "skipped 3 of the durable actions")
        assert.deepStrictEqual(yield* recover(Admin.durableActions.requeueAll(Seat, { force: true })), [range(3), [0]])
      })
    )

    live(
      "the question about a server's dead actions says that none is requeued if one of them needs force",
      Effect.gen(function*() {
        const ask = (force: boolean) =>
          Effect.flatMap(
            Tenant.transact(warnOfServer({ definition: "Seat", tuid: [0], force, asOf: undefined })),
            (warning) => completeWarning(warning, () => {})
          )
        yield* Effect.all([startOutage, toggle(0, 2), drained])
        assert.include(yield* ask(false), "This requeues 2 durable actions")
        yield* rewriteDead((number, now) => ({ endedAt: number === 1 ? now - MONTH_MILLIS : now }))
        assert.match(String(yield* ask(false)), /requeues none .* dead for over 30 days/)
        const left = describeLeftOfServer({ definition: "Seat", tuid: [0], force: false, asOf: undefined })
        assert.include(String(yield* Tenant.transact(left)), "Skipped 2 durable actions")
        assert.include(yield* ask(true), "This requeues 2 durable actions")
      })
    )

    live(
      "force requeues one action that has been dead for over 30 days",
      Effect.gen(function*() {
        const recover = yield* startOutage
        yield* Effect.andThen(toggle(0, 2), drained)
        yield* rewriteDead((_, now) => ({ endedAt: now - MONTH_MILLIS }))
        const [grant, revoke] = (yield* dead).toSorted((a, b) => a.tag.localeCompare(b.tag))
        const requeueBoth = Effect.andThen(
          Admin.durableActions.requeue(Seat, grant!.id, { force: true }),
          Admin.durableActions.requeue("Seat", revoke!.id, { force: true })
        )
        assert.deepStrictEqual(yield* recover(Effect.as(Tenant.transact(requeueBoth), 2)), [range(2)])
      })
    )

    live.slow(
      "requeueAll keeps the order of servers whose dead actions fill several pages",
      Effect.gen(function*() {
        const recover = yield* startOutage
        const counts = [3, 410, 1, 4]
        yield* Effect.forEach(counts, (count, id) => toggle(id, count))
        assert.deepStrictEqual(yield* recover(requeueAll), counts.map(range))
      })
    )

    live(
      "requeueAll keeps the order although the clocks of the workers differ, also after a second outage",
      Effect.gen(function*() {
        const recover = yield* startOutage
        yield* Effect.andThen(toggle(0, 5), drained)
        yield* rewriteDead((number, now) => ({ addedAt: 1_000 - number, endedAt: now - number }))
        assert.strictEqual(yield* requeueAll, 5)
        assert.deepStrictEqual(yield* recover(requeueAll), [range(5)])
      })
    )

    live(
      "an action that was requeued alone and has died again keeps its first place",
      Effect.gen(function*() {
        const recover = yield* startOutage
        for (const _ of range(3)) yield* Effect.all([toggle(0, 1), drained, Effect.sleep(10)])
        const first = (yield* dead).find(({ payload }) => payload._tag === "Success" && payload.success === 0)!
        yield* Tenant.transact(Admin.durableActions.requeue(Seat, first.id))
        assert.deepStrictEqual(yield* recover(requeueAll), [range(3)])
      })
    )

    live(
      "requeueAll sorts by time the actions whose deaths an older release has recorded",
      Effect.gen(function*() {
        const recover = yield* startOutage
        yield* Effect.andThen(toggle(0, 5), drained)
        yield* rewriteDead((number, now) => ({ addedAt: 1_000, endedAt: now + number, deathVersion: undefined }))
        assert.deepStrictEqual(yield* recover(requeueAll), [range(5)])
      })
    )

    live(
      "jobs.requeueAll keeps the order of the dead actions with one tag",
      Effect.gen(function*() {
        const recover = yield* startOutage
        yield* toggle(0, 10)
        assert.deepStrictEqual(yield* recover(Admin.jobs.requeueAll(actionJobType("Seat", "Grant"))), [[0, 2, 4, 6, 8]])
      })
    )
  })
})
