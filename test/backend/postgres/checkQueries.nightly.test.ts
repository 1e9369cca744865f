/** The queries of the consistency check, counted on the wire. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Layer, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import type { CheckProgress } from "../../../src/internal/tools/admin/check/finding.ts"
import { countingProxy } from "./countingProxy.ts"
import { freshSchema, server } from "./support.ts"

const SERVERS = 5_000

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Struct({ items: Schema.Int }),
  messages: { Add: DgenServer.call({ payload: { id: Schema.Int } }) }
}) {}

const Mails = Jobs.make("mails", { data: Schema.Int })

const behaviour = Cart.behaviour({
  init: Effect.succeed({ items: 0 }),
  handlers: {
    Add: ({ id }, { items }) =>
      Effect.as(Effect.orDie(Mails.add(id, items)), DgenServer.reply(undefined, { items: items + 1 }))
  }
})

it.live(
  "the consistency check takes at most one query for 20 servers and jobs, and advances with every page",
  () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const store = (url: string) => Layer.provide(Tenant.layer(["shop"]), PostgresBackend.layer({ url, schema }))
      yield* Effect.forEach(
        Array.range(1, SERVERS),
        (id) =>
          Effect.flatMap(
            Cart.client({ tuid: [id] }),
            (cart) => cart.call("Add", { id }, { idempotencyKey: "first", timeout: "1 minute" })
          ),
        { concurrency: 100, discard: true }
      ).pipe(Effect.provide(Layer.provideMerge(Cart.layerHost(behaviour), store(server.url))))

      const proxy = yield* countingProxy(server)
      const reports: Array<CheckProgress> = []
      const check = Stream.runCollect(Admin.tenants.check({ onProgress: (progress) => void reports.push(progress) }))
      const url = Object.assign(new URL(server.url), { port: proxy.port }).href
      assert.deepStrictEqual(yield* Effect.provide(check, store(url)), [])
      assert.strictEqual(reports.at(-1)!.servers, SERVERS)
      assert.isAtMost(proxy.roundTrips(), 2 * SERVERS / 20)
      // These steps count nothing: one each for the activity and the outboxes, and two each for the counters of jobs,
      // executions and servers (the only type or definition, and the end of the list).
      assert.isAtMost(reports.length - new Set(reports.map(({ rows, servers }) => rows + servers)).size, 2 + 3 * 2)
    }),
  180_000
)

class Shelf extends DgenServer.Service<Shelf>()("Shelf", {
  hosted: true,
  state: Schema.Struct({ books: Schema.Array(Schema.Int) }),
  messages: { Fill: DgenServer.call({}) },
  indexes: { book: DgenServer.index(({ books }) => books.map((book) => [book])) }
}) {}

it.live("the consistency check reads the index entries of a server together", () =>
  Effect.gen(function*() {
    const proxy = yield* countingProxy(server)
    const url = Object.assign(new URL(server.url), { port: proxy.port }).href
    const store = Layer.provide(Tenant.layer(["shop"]), PostgresBackend.layer({ url, schema: freshSchema() }))
    const host = Shelf.layerHost(Shelf.behaviour({
      init: Effect.succeed({ books: [] }),
      handlers: { Fill: () => DgenServer.reply(undefined, { books: Array.range(1, 100) }) }
    }))
    yield* Effect.flatMap(
      Shelf.client({ tuid: [0] }),
      (shelf) => shelf.call("Fill", undefined, { timeout: "1 minute" })
    ).pipe(
      Effect.provide(Layer.provideMerge(host, store))
    )
    const reports: Array<{ readonly servers: number; readonly queries: number }> = []
    const onProgress = ({ servers }: CheckProgress) => void reports.push({ servers, queries: proxy.roundTrips() })
    yield* Effect.provide(Stream.runDrain(Admin.tenants.check({ onProgress })), store)
    const page = reports.findIndex(({ servers }) => servers === 1)
    assert.isAtMost(reports[page]!.queries - reports[page - 1]!.queries, 8)
  }))
