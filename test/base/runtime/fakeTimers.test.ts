import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { setTimeout } from "node:timers/promises"
import { expect, it, vi } from "vitest"

it("a test that has discarded its fake timers does not block the transactions of later tests", async () => {
  const earlier = await DgenPromise.make(DgenTest.layer())
  await setTimeout(20)
  vi.useFakeTimers({ toFake: ["setImmediate"] })
  earlier.transact(Effect.void).catch(() => {})
  vi.useRealTimers()
  // The time slice that began under the fake timers must be over.
  await setTimeout(20)
  const later = await DgenPromise.make(DgenTest.layer())
  expect(await later.run(Tenant.transact(Effect.succeed("done")))).toBe("done")
  await Promise.all([earlier.dispose(), later.dispose()])
})
