/** Keys and values reach PostgreSQL only as bound parameters, because traces, logs and `pg_stat_activity` show a query's text. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema, Tracer } from "effect"
import { DgenWorkflow, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { Workflow } from "effect/workflow"
import { sqlLayer } from "../../backend/postgres/projectedTable.ts"
import { scopedProxy } from "../../backend/postgres/proxy.ts"
import { freshSchema, server } from "../../backend/postgres/support.ts"
import { caughtUp, emit, Feed, run } from "../../server/extensions/projections/feed.ts"
import { client, clientOf, live, set, tenantLayer } from "./userClient.ts"

const SECRET = "confidential"

const Receipts = Jobs.make("receipts", { data: Schema.Redacted(Schema.String) })

const add = (id: string) => Receipts.add(`${SECRET} ${id}`, Redacted.make(SECRET))

const Checkout = Workflow.make("Checkout", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

const revealing = (texts: Iterable<string>) =>
  [...texts].filter((text) => text.includes(SECRET) || text.includes(Buffer.from(SECRET).toString("hex")))

/** Starts a proxy that collects the text of each `Query` and `Parse` message. */
const recordingProxy = Effect.map(scopedProxy(server), ({ onConnection, url }) => {
  const texts = new Set<string>()
  onConnection((connection) => {
    let rest = Buffer.alloc(0)
    // The start-up message has no type byte.
    let typeBytes = 0
    connection.onData("requests", (chunk) => {
      rest = Buffer.concat([rest, chunk])
      while (rest.length >= typeBytes + 4) {
        const end = typeBytes + rest.readInt32BE(typeBytes)
        if (rest.length < end) return
        if (typeBytes === 1 && "PQ".includes(rest.toString("latin1", 0, 1))) {
          texts.add(rest.toString("utf8", 5, end).split("\0")[rest[0] === "P".charCodeAt(0) ? 1 : 0]!)
        }
        rest = rest.subarray(end)
        typeBytes = 1
      }
    })
  })
  return { url, texts }
})

describe("data in SQL statements", () => {
  it.live("no query text of the backend, transactWith, a SQL step or a SQL projection depends on the data", () =>
    Effect.gen(function*() {
      const { texts, url } = yield* recordingProxy
      const { pg, run: query } = yield* clientOf(url)
      const addInSql = (id: string) =>
        SqlClient.SqlClient.use((sql) => Effect.asVoid(Effect.orDie(PostgresBackend.transactWith(sql, add(id)))))
      const worker = Checkout.toLayer(({ id }) => DgenWorkflow.activitySql({ name: id, execute: addInSql(id) }))
      const round = Effect.fnUntraced(function*(n: number) {
        yield* Tenant.transact(add(`own ${n}`))
        yield* Effect.all([query("BEGIN"), PostgresBackend.transactWith(pg, add(`pg ${n}`)), query("COMMIT")])
        yield* Checkout.execute({ id: `${SECRET} ${n}` })
        yield* Effect.andThen(emit([n], SECRET), caughtUp())
      })
      const ofSqlTransactions = () => [...texts].filter((text) => /_call\(|advisory_xact/.test(text))
      yield* Effect.gen(function*() {
        yield* run(Feed.layerProjectionSql("p", (batch) => addInSql(`event ${batch[0]!.event}`)))
        yield* round(1)
        const first = ofSqlTransactions()
        yield* round(2)
        assert.strictEqual((yield* Tenant.transact(Receipts.counts)).pending, 8)
        assert.deepStrictEqual(revealing(texts), [])
        assert.isNotEmpty(first)
        assert.deepStrictEqual(ofSqlTransactions(), first)
      }).pipe(
        Effect.scoped,
        Effect.provide(worker.pipe(
          Layer.provideMerge([DgenWorkflow.layer(), sqlLayer(url)]),
          Layer.provideMerge(tenantLayer(freshSchema(), "app", url))
        ))
      )
    }).pipe(Effect.scoped))

  live("the spans of a SqlClient show no key or value of transactWith", () =>
    Effect.gen(function*() {
      const spans: Array<Tracer.Span> = []
      const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
      const sql = yield* SqlClient.SqlClient
      yield* Effect.withTracer(sql.withTransaction(PostgresBackend.transactWith(sql, add("a"))), tracer)
      const attributes = spans.flatMap((span) => Array.from(span.attributes.values(), String))
      assert.isTrue(attributes.some((text) => text.includes("stage_call")))
      assert.deepStrictEqual(revealing(attributes), [])
    }).pipe(Effect.provide(sqlLayer(server.url))))

  live("an adapter that does not pass on the values gets an error that says so", () =>
    Effect.gen(function*() {
      const { pg, run: query } = yield* client
      const queryRows = async (text: string) => (await pg.query(text)).rows
      yield* query("BEGIN")
      const { reason } = yield* Effect.flip(PostgresBackend.transactWith({ queryRows }, set("n", 1)))
      assert.strictEqual(reason._tag, "InvalidArgument")
      assert.match(reason.message, /queryRows must bind its second argument/)
    }))
})
