import { assert, describe } from "@effect/vitest"
import { Array, Effect } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { harness } from "../jobs/support.ts"
import { inTenant, interceptedTenant } from "../server/support.ts"
import { storeSuite } from "./storeSuite.ts"

storeSuite((name, backend) =>
  describe(`${name}: counting commits`, () => {
    harness(backend).live(
      "a test sees one commit for each transaction, however many of them overlap",
      Effect.gen(function*() {
        let commits = 0
        const tenant = yield* interceptedTenant({ after: () => Effect.sync(() => void commits++) })
        const write = (n: number) => Tenant.transact(Transaction.set([n], Uint8Array.of(1)))
        yield* inTenant(tenant)(Effect.forEach(Array.range(1, 10), write, { concurrency: "unbounded" }))
        assert.strictEqual(commits, 10)
      })
    )
  })
)
