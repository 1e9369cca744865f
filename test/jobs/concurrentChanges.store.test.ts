/** Tests fibers of one transaction that change the same jobs. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, Jobs, Tenant, type Transaction } from "effect-dgen"
import { storeSuite } from "../support/storeSuite.ts"
import { transactWithSlowReads } from "./slowReads.ts"
import { acceptNow, harness, inOtherProcess } from "./support.ts"

const Mail = Jobs.make("mail", { data: Schema.String })

storeSuite((name, backend) =>
  describe(`jobs on ${name}: concurrent adds in one transaction`, () => {
    const cases = [["error", "JobExists"], ["ignore", "ignored"], ["resubmit", "resubmitted"]] as const
    for (const [ifExists, second] of cases) {
      harness(backend).live(
        `only one adds the job, with ifExists: ${ifExists}`,
        Effect.gen(function*() {
          const add = (data: string) =>
            Effect.catch(Mail.add("id", data, { ifExists }), ({ _tag }) => Effect.succeed(_tag))
          const results = yield* transactWithSlowReads(Effect.forEach(["a", "b"], add, { concurrency: 2 }))
          assert.sameMembers(results, ["added", second])
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
        })
      )
    }
  })
)

const { transact } = Tenant

type Change = Effect.Effect<unknown, unknown, Transaction.Transaction>

const all = (changes: ReadonlyArray<Change>) =>
  Effect.forEach(changes, (change) => Effect.ignore(change), { concurrency: "unbounded" })
const together = (...changes: ReadonlyArray<Change>) => transactWithSlowReads(all(changes))
const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (found) => assert.deepStrictEqual(found, [])
)
const after = (...ids: ReadonlyArray<string>) => ({ dependsOn: ids.map((id) => ({ job: Mail, id })) })

class Clerk extends DgenServer.Service<Clerk>()("Clerk", {
  hosted: true,
  state: Schema.Null,
  messages: { Remove: DgenServer.call({ payload: Schema.String, success: Schema.Null, transactional: true }) }
}) {}

const clerk = Clerk.behaviour({
  init: Effect.succeed(null),
  handlers: { Remove: (id) => Effect.as(all([Mail.remove(id), Mail.remove(id)]), DgenServer.reply(null, null)) }
})

const CHANGES: ReadonlyArray<(id: string) => Change> = [
  (id) => Mail.remove(id),
  (id) => Admin.jobs.remove("mail", id),
  (id) => Mail.resubmit(id, { scheduledAt: 5 }),
  (id) => Mail.move(id, { priority: 1 }),
  (id) => Mail.add(id, "x".repeat(2_000), { ifExists: "resubmit" }),
  (id) => Mail.add(`${id} child`, "", after(id)),
  (id) => clerk.callTx("Remove", id, { tuid: [1] })
]

storeSuite((name, backend) =>
  describe(`jobs on ${name}: concurrent changes in one transaction`, () => {
    const { live } = harness(backend)

    live.slow(
      "every pair of concurrent changes of a job leaves the store consistent",
      Effect.gen(function*() {
        const pairs = CHANGES.flatMap((first) => CHANGES.map((second) => [first, second]))
        yield* transact(Effect.forEach(pairs, (_, index) => Mail.add(`${index}`, "", { concurrencyKey: index })))
        for (const [index, pair] of pairs.entries()) yield* together(...pair.map((change) => change(`${index}`)))
        yield* assertConsistent
      })
    )

    live(
      "dependents that are added concurrently run after their parents have finished concurrently",
      Effect.gen(function*() {
        yield* transact(Effect.all([Mail.add("a", ""), Mail.add("b", "")]))
        const parents = [yield* acceptNow(Mail), yield* acceptNow(Mail)]
        yield* together(Mail.add("c", "", after("a", "b")), Mail.add("d", "", after("a", "b")))
        yield* together(...parents.map((job) => Mail.finish(job!)))
        assert.sameMembers([(yield* acceptNow(Mail))?.id, (yield* acceptNow(Mail))?.id], ["c", "d"])
        yield* assertConsistent
      })
    )

    live(
      "concurrent changes of a type's settings are both stored",
      Effect.gen(function*() {
        yield* together(Mail.pause, Mail.setLeaseTimeout(500))
        assert.isTrue(yield* transact(Mail.isPaused))
      })
    )

    const removals: Record<string, (id: number) => Change> = {
      "the job type": (id) => Mail.remove(id),
      "Admin": (id) => Admin.jobs.remove("mail", id)
    }
    for (const [api, remove] of Object.entries(removals)) {
      live(
        `concurrent changes of many jobs through ${api} share their round trips`,
        Effect.gen(function*() {
          const ids = Array.from({ length: 40 }, (_, index) => index)
          yield* transact(Effect.forEach(ids, (id) => Mail.add(id, "", { concurrencyKey: id })))
          const store = yield* Backend.Backend
          let [inFlight, roundTrips] = [0, 0]
          const count = Effect.fnUntraced(function*<A, E>(read: () => Effect.Effect<A, E>) {
            if (inFlight === 0) roundTrips++
            inFlight++
            const value = yield* Effect.andThen(Effect.yieldNow, read)
            inFlight--
            return value
          })
          const begin = Effect.map(store.begin, (driver): Backend.DriverTransaction => ({
            readVersion: Effect.suspend(() => driver.readVersion),
            get: (key) => count(() => driver.get(key)),
            getRange: (...args) => count(() => driver.getRange(...args)),
            commit: (...args) => driver.commit(...args),
            close: () => driver.close()
          }))
          const removeAll = inOtherProcess(transact(all(ids.map(remove))))
          yield* Effect.provideService(removeAll, Backend.Backend, { ...store, begin, isRemote: true })
          assert.strictEqual((yield* transact(Mail.counts)).pending, 0)
          assert.isBelow(roundTrips, ids.length / 2)
        })
      )
    }
  })
)
