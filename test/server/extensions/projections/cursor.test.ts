/** Tests the results of a batch that are stored late, as a SQL projection does after it has lost the answer to a commit. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { DefinitionKey } from "../../../../src/internal/server/definition/model/model.ts"
import {
  type Batch,
  ProjectionCursor,
  register
} from "../../../../src/internal/server/extensions/projections/cursor.ts"
import { getEventLogKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { ERASED_MESSAGE, ProjectionKeys } from "../../../../src/internal/server/features/events/projectionRows.ts"
import { killLog } from "../../../../src/internal/server/features/events/removal.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { emit, Feed } from "./feed.ts"

/** Emits an event, and returns a cursor that has the lease and has read that event. */
const readBatch = Effect.gen(function*() {
  const tenant = yield* Effect.andThen(emit([1], "ada"), CurrentTenant)
  const keys = new ProjectionKeys(tenant.prefix, "Feed", "p")
  const lease = { owner: "runner", timeoutMillis: 1_000 }
  const cursor = new ProjectionCursor(tenant, Reflect.get(Feed, DefinitionKey), keys, lease)
  yield* backgroundStep((tx) => register(tx, keys, { from: "start", onDelete: undefined }))
  yield* backgroundStep((tx) => Effect.map(keys.read(tx), (row) => keys.write(tx, { ...row!.value!, lease })))
  return { cursor, batch: (yield* tenant.gate.whenOpen(backgroundStep((tx) => cursor.read(tx, 1)))) as Batch }
})

race("a batch commits only once, although its runner still has the lease", function*() {
  const { batch, cursor } = yield* readBatch
  const advance = backgroundStep((tx) => cursor.advance(tx, batch))
  assert.deepStrictEqual(yield* Effect.all([advance, advance]), [true, false])
})

race("a batch does not commit after its runner has lost the lease", function*() {
  const { batch, cursor } = yield* readBatch
  yield* backgroundStep((tx) => cursor.release(tx))
  assert.isFalse(yield* backgroundStep((tx) => cursor.advance(tx, batch)))
})

race("the error of a batch does not quote a killed event that is not deleted yet", function*() {
  const { batch, cursor } = yield* readBatch
  yield* backgroundStep((tx) => killLog(tx, getEventLogKeys(tx.prefix, "Feed", ["ada"])))
  yield* backgroundStep((tx) => cursor.fail(tx, batch, "a secret", false))
  const row = yield* backgroundStep((tx) => cursor.keys.read(tx))
  assert.strictEqual(row?.value?.failure?.message, ERASED_MESSAGE)
})
