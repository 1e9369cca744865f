/** The encryption of the cursors of the dashboard's lists. */
import { assert, it } from "@effect/vitest"
import { Effect, Redacted, Schema } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { makeCursorCipher } from "../../../src/internal/tools/dashboard/api/cursors.ts"
import { mountDashboard, test } from "./support.ts"

it("cursors that differ only in an unpaired surrogate are encrypted with different nonces", () => {
  const { decrypt, encrypt } = makeCursorCipher("secret")
  const cursors = ["\ud800", "\ud801"]
  const texts = cursors.map(encrypt)
  assert.deepStrictEqual(texts.map(decrypt), cursors)
  const [first, second] = texts.map((text) => Buffer.from(text, "base64url").toString("hex", 0, 12))
  assert.notStrictEqual(first, second)
})

test(
  "a cursor hides a redacted concurrency key, and continues its list in a process with the same secret",
  Effect.gen(function*() {
    const Before = Workflow.make("Visit", { payload: { name: Schema.String }, idempotencyKey: ({ name }) => name })
      .annotate(DgenWorkflow.Limits, { concurrencyKey: ({ name }) => name, maxRunningPerConcurrencyKey: 1 })
    const After = Workflow.make("Visit", {
      payload: { name: Schema.Redacted(Schema.String) },
      idempotencyKey: () => ""
    })
    for (const name of ["patient-1", "patient-2"]) yield* Tenant.transact(DgenWorkflow.startTx(Before, { name }))
    yield* Tenant.transact(DgenWorkflow.startTx(After, { name: Redacted.make("") }))
    const read = Effect.fnUntraced(function*(cursor: string) {
      const fetchApp = yield* mountDashboard({
        authorize: () => Effect.succeed(true),
        cursorSecret: Redacted.make("a")
      })
      const response = yield* fetchApp(`/dgen/api/workflows.keys?workflow=Visit&limit=2&cursor=${cursor}`)
      return yield* Effect.promise((): Promise<any> => response.json())
    })
    const { cursor, items } = yield* read("")
    assert.isTrue(items[1].concurrencyKey.isRedacted)
    for (const encoding of ["hex", "base64url"] as const) {
      assert.notInclude(Buffer.from(cursor, encoding).toString(), "patient")
    }
    assert.lengthOf((yield* read(cursor)).items, 1)
  })
)
