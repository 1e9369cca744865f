/** Tests the count of a definition's servers. */
import { assert, describe } from "@effect/vitest"
import { Array, Deferred, Effect, Fiber, Layer, Schema, Stream } from "effect"
import { Admin, type Backend, DgenServer, Tenant } from "effect-dgen"
import { ServerCount } from "../../../src/internal/queue/readyIndex.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { overtake } from "../../support/commits.ts"
import { containing } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { conflict, inTenant, interceptedTenant, makeTests, overwrite, touches, until } from "../support.ts"

const { transact } = Tenant

const messages = {
  Add: DgenServer.call({ transactional: true }),
  Look: DgenServer.call({ transactional: true }),
  Refuse: DgenServer.call({ error: Schema.String, transactional: true }),
  End: DgenServer.call()
}

class Cart extends DgenServer.Service<Cart>()("Cart", { hosted: true, state: Schema.Int, messages }) {}

const cart = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.reply(undefined, count + 1),
    Look: (_, count) => DgenServer.reply(undefined, count),
    Refuse: () => Effect.fail("no"),
    End: () => DgenServer.reply(undefined, DgenServer.terminate)
  }
})

class Desk extends DgenServer.Service<Desk>()("Desk", { state: Schema.Int, messages: {} }) {}

const desk = Desk.behaviour({ init: Effect.succeed(0), handlers: {} })

const call = (id: string, tag: "Add" | "Look" | "End") =>
  Effect.flatMap(Cart.client({ tuid: [id] }), (client) => client.call(tag))
const addTx = (id: string | number) => cart.callTx("Add", undefined, { tuid: [id] })
const kill = (id: string) => Effect.flatMap(Cart.client({ tuid: [id] }), (client) => client.kill)

const count = Effect.map(transact(Admin.tenants.stats()), ({ definitions }) => definitions[0]?.servers)
const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map(({ problem }) => problem))

const assertCount = (expected: number) =>
  Effect.map(Effect.all([count, findings]), (found) => assert.deepStrictEqual(found, [expected, []]))

const counterKey = CurrentTenant.useSync(({ prefix }) => ServerCount.in(prefix, ["Cart"]).prefix)

storeSuite((name, backend) => {
  const test = makeTests(backend, "counts")

  describe(`the count of servers on ${name}`, () => {
    test(
      "a server counts from its first stored state until it terminates, is killed or is purged",
      Effect.gen(function*() {
        yield* Layer.build(Cart.layerHost(cart))
        for (const id of ["a", "b", "c", "d", "a"]) yield* call(id, "Add")
        yield* Effect.all([call("unchanged", "Look"), call("ended at once", "End"), kill("missing")])
        yield* assertCount(4)
        yield* Effect.all([call("a", "End"), kill("b"), kill("b")])
        yield* assertCount(2)
        yield* call("b", "Add")
        yield* assertCount(3)
        yield* Effect.forEach(["b", "c", "d"], (id) => Cart.purge({ prefix: [id] }))
        yield* assertCount(0)
      })
    )

    test(
      "a started server counts once, however often it is started or reset",
      Effect.gen(function*() {
        for (const reset of [true, false, true]) yield* Effect.scoped(Desk.start(desk, { tuid: ["a"], reset }))
        yield* assertCount(1)
        yield* (yield* Desk.start(desk, { tuid: ["a"] })).kill
        yield* assertCount(0)
      })
    )

    test(
      "only the calls of a transaction that take effect change the count of servers",
      Effect.gen(function*() {
        yield* transact(Effect.all([
          addTx("twice"),
          addTx("twice"),
          addTx("once"),
          Effect.flip(cart.callTx("Refuse", undefined, { tuid: ["refused"] }))
        ]))
        yield* Effect.flip(transact(Effect.andThen(addTx("failed"), Effect.fail("no"))))
        yield* assertCount(2)
      })
    )

    test(
      "a kill that races with the creation or another kill of its server keeps the count exact",
      Effect.gen(function*() {
        yield* transact(addTx("other"))
        yield* overtake(kill("a"), transact(addTx("a")))
        yield* assertCount(1)
        yield* transact(addTx("a"))
        yield* overtake(kill("a"), kill("a"))
        yield* assertCount(1)
      })
    )

    for (const isCreatedAgain of [false, true]) {
      test.slow(
        `a kill in two transactions keeps the count exact (created again between them: ${isCreatedAgain})`,
        Effect.gen(function*() {
          yield* transact(Effect.all([addTx("a"), addTx("other")]))
          const second = yield* Deferred.make<void>()
          let conflicts = 0
          const isAgenda = containing("agenda")
          const tenant = yield* interceptedTenant({
            before: ({ readConflicts }) => {
              if (!readConflicts.some(({ begin }) => isAgenda(begin))) return Effect.void
              return conflicts++ < 16 ? Effect.fail(conflict) : Deferred.await(second)
            }
          })
          const killing = yield* Effect.forkChild(inTenant(tenant)(kill("a")))
          yield* until(count, (servers) => servers === 1)
          if (isCreatedAgain) yield* Effect.andThen(transact(addTx("a")), assertCount(2))
          yield* Effect.andThen(Deferred.succeed(second, undefined), Fiber.join(killing))
          yield* assertCount(1)
        })
      )
    }

    test.slow(
      "counting takes one write for each transaction that creates or deletes servers, and no read that grows",
      Effect.gen(function*() {
        const key = yield* counterKey
        const writes: Array<Backend.Mutation["op"]> = []
        let rowsRead = 0
        const observed = inTenant(
          yield* interceptedTenant({
            gets: () => void rowsRead++,
            rows: (rows) => void (rowsRead += rows.length),
            after: ({ mutations, readConflicts }) =>
              Effect.sync(() => {
                writes.push(...mutations.filter(touches(key)).map(({ op }) => op))
                const isRead = ({ begin, end }: Backend.KeyRange) =>
                  Buffer.compare(begin, key) <= 0 && Buffer.compare(key, end) < 0
                assert.isFalse(readConflicts.some(isRead))
              })
          })
        )
        const readsOfCount = Effect.suspend(() => {
          const before = rowsRead
          return Effect.map(observed(count), () => rowsRead - before)
        })
        yield* observed(transact(addTx("a")))
        yield* observed(transact(addTx("a")))
        assert.deepStrictEqual(writes, ["add"])
        const few = yield* readsOfCount
        for (const ids of Array.chunksOf(Array.range(1, 1_100), 100)) {
          yield* observed(transact(Effect.forEach(ids, addTx)))
        }
        yield* observed(kill("a"))
        assert.deepStrictEqual(writes, Array.replicate("add", 1 + 11 + 1))
        assert.isAtMost(yield* readsOfCount, few)
        assert.strictEqual(yield* count, 1_100)
      })
    )

    test(
      "the consistency check reports a wrong count of servers",
      Effect.gen(function*() {
        yield* transact(addTx("a"))
        yield* overwrite([{ op: "clear", key: yield* counterKey }])
        assert.deepStrictEqual(yield* findings, ["the counter shows 0 servers, but found 1"])
      })
    )
  })
})
