/** Tests how the consistency check divides a tenant into pages. */
import { assert } from "@effect/vitest"
import { Array, Effect, Layer, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { JobChunks } from "../../../src/internal/jobs/storage/row.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { sizeOfRows } from "../../../src/internal/tools/admin/check/rows.ts"
import { checkServer } from "../../../src/internal/tools/admin/check/server.ts"
import { serverKeysFor } from "../../../src/internal/tools/admin/servers/list.ts"
import { interceptedTenant, makeTests, overwrite } from "../../server/support.ts"

const test = makeTests(MemoryBackend.layer, "checkPages")

/** Stores a server that has state rows but no header. */
const storeDamaged = Effect.fnUntraced(function*(id: number, rows: number, bytes: number) {
  const { state } = yield* Tenant.transact(
    withAttempt((tx) => Effect.succeed(serverKeysFor(tx, { name: "Cart", tuid: [id] })))
  )
  yield* overwrite(
    Array.makeBy(rows, (row) => ({ op: "set" as const, key: Tuple.pack([row], state), value: new Uint8Array(bytes) }))
  )
})

test(
  "the check reports each damaged server once and in order, whether it is smaller or larger than a page",
  Effect.gen(function*() {
    const sizes = [1_200, 1, 70, 70, 70, 70, 70, 1_200, 3, 150, 150, 1]
    yield* Effect.forEach(sizes, (rows, id) => storeDamaged(id, rows, 1))
    const findings = yield* Stream.runCollect(Admin.tenants.check())
    assert.deepStrictEqual(findings.map(({ subject }) => subject), sizes.map((_, id) => `Cart [${id}]`))
  })
)

test(
  "the check says why it skips a server with more than 50,000 rows, and does not advise another try",
  Effect.gen(function*() {
    const address = { name: "Cart", tuid: [1] }
    const { prefix } = yield* Tenant.transact(withAttempt((tx) => Effect.succeed(serverKeysFor(tx, address))))
    const keys = Array.makeBy(51_000, (row) => Tuple.pack(["filler", row], prefix))
    yield* overwrite(keys.map((key) => ({ op: "set" as const, key, value: Uint8Array.of(1) })))
    const findings = yield* Tenant.transact(withAttempt((tx) => checkServer(tx, address)))
    assert.deepStrictEqual(findings.map(({ kind }) => kind), ["skipped"])
    assert.include(findings[0]!.problem, "more than 50,000 rows")
    assert.notMatch(findings[0]!.problem, /again|later/)
  })
)

test(
  "the check's pages do not grow while their rows are large",
  Effect.gen(function*() {
    for (let id = 0; id < 50; id++) yield* storeDamaged(id, 10, 30_000)
    const lengths: Array<number> = []
    const tenant = yield* interceptedTenant({ rows: ({ length }) => void lengths.push(length) })
    yield* Effect.provide(Stream.runDrain(Admin.tenants.check()), tenant)
    assert.deepStrictEqual(lengths.filter((length) => length > 150), [200])
  })
)

/** Checks an intact tenant. Returns the most rows of one range read, and the most bytes of one transaction's range reads. */
const measureCheck = Effect.gen(function*() {
  const most = { rows: 0, bytes: 0 }
  let bytes = 0
  const tenant = yield* interceptedTenant({
    rows: (rows) => {
      bytes += sizeOfRows(rows)
      most.rows = Math.max(most.rows, rows.length)
      most.bytes = Math.max(most.bytes, bytes)
    }
  })
  const onProgress = () => {
    bytes = 0
  }
  assert.deepStrictEqual(yield* Effect.provide(Stream.runCollect(Admin.tenants.check({ onProgress })), tenant), [])
  return most
})

const Prints = Jobs.make("prints", { data: Schema.String })

class Printer extends DgenServer.Service<Printer>()("Printer", {
  hosted: true,
  state: Schema.Null,
  events: Schema.String,
  messages: { Print: DgenServer.call({ payload: { lengths: Schema.Array(Schema.Int) } }) },
  actions: { Page: DgenServer.durable({ payload: { text: Schema.String } }) }
}) {}

const LONG = "x".repeat(1_000_000)

/** The first page has 200 chunks of 90,000 bytes. */
const MAX_BYTES = 20_000_000

test(
  "the check does not read the long data of a whole page of jobs at once, and still checks each job once",
  Effect.gen(function*() {
    for (let id = 0; id < 45; id++) yield* Tenant.transact(Prints.add(id, LONG))
    assert.isBelow((yield* measureCheck).bytes, MAX_BYTES)
    const chunks = yield* Tenant.transact(
      withAttempt((tx) => Effect.succeed(JobChunks.in(tx.prefix, ["prints"]).bounds()))
    )
    yield* overwrite([{ op: "clearRange", ...chunks }])
    const findings = yield* Stream.runCollect(Admin.tenants.check())
    assert.deepStrictEqual(
      findings.map(({ problem }) => problem),
      Array.makeBy(45, (id) => `job ${id} has lost a part of its data, so the data cannot be read`)
    )
  })
)

test(
  "the check does not read the long bodies of a whole page of events at once",
  Effect.gen(function*() {
    for (let id = 0; id < 45; id++) yield* Tenant.transact(Printer.emitTx(LONG, { tuid: [0] }))
    assert.isBelow((yield* measureCheck).bytes, MAX_BYTES)
  })
)

test(
  "the check counts waiting durable actions page by page, and counts one that spans two pages once",
  Effect.gen(function*() {
    const behaviour = Printer.behaviour({
      init: Effect.succeed(null),
      handlers: {
        Print: ({ lengths }) =>
          DgenServer.reply(undefined, null, lengths.map((n) => Printer.action("Page", { text: "x".repeat(n) })))
      }
    })
    const host = Layer.provide(
      Printer.layerHost(behaviour, { shutdownGrace: 0 }),
      Printer.layerActions({ Page: () => Effect.never })
    )
    const lengths = [...Array.replicate(1, 995), LONG.length, 1]
    yield* Effect.provide(
      Effect.flatMap(Printer.client({ tuid: [0] }), (client) => client.call("Print", { lengths })),
      host
    )
    assert.strictEqual((yield* measureCheck).rows, 1_000)
  })
)
