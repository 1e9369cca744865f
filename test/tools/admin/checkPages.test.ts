/** Tests how the consistency check divides a tenant into pages. */
import { assert } from "@effect/vitest"
import { Array, Effect, Stream } from "effect"
import { Admin, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import { withAttempt } from "../../../src/internal/store/transaction/service.ts"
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
  "the check's pages do not grow while their rows are large",
  Effect.gen(function*() {
    for (let id = 0; id < 50; id++) yield* storeDamaged(id, 10, 30_000)
    const lengths: Array<number> = []
    const tenant = yield* interceptedTenant({ rows: ({ length }) => void lengths.push(length) })
    yield* Effect.provide(Stream.runDrain(Admin.tenants.check()), tenant)
    assert.deepStrictEqual(lengths.filter((length) => length > 150), [200])
  })
)
