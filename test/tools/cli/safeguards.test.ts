/** Tests that the CLI asks before it deletes anything, and does not repeat a misplaced password. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { inspect } from "node:util"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { run } from "./run.ts"

it("every mutation that deletes something has a question for the operator", () => {
  const deletions = OPERATIONS.filter(({ name }) =>
    /\.(remove|kill|purge|drop|erase|reset|skip|cancel|setRetention)/.test(name)
  )
  assert.isNotEmpty(deletions)
  for (const { confirm, name } of deletions as ReadonlyArray<Mutation>) assert.isFunction(confirm, name)
})

it.live("an error does not quote a store string that was passed as another argument", () =>
  Effect.gen(function*() {
    for (const store of ["postgres://app:hunter2@db/shop", "app:hunter2@db", "host=db password=hunter2"]) {
      const args = ["jobs", "list", "letters", "--state", store, "--tenant", "app"]
      const shown = inspect(yield* Effect.flip(run(args, { write: () => true })))
      assert.include(shown, "looks like a store string")
      assert.notInclude(shown, "hunter2")
    }
  }))
