/** The processes whose clock is not compared with the database's. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { afterEach, beforeEach, vi } from "vitest"
import { Tasks } from "../../store/tenant/everyWork.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { freshSchema, server } from "./support.ts"

const HOUR = 3_600_000

beforeEach(() => {
  const realNow = Date.now
  vi.spyOn(Date, "now").mockImplementation(() => realNow() + HOUR)
})
afterEach(() => void vi.restoreAllMocks())

const backend = (maxClockSkew?: number) =>
  PostgresBackend.layer({ url: server.url, schema: freshSchema(), maxClockSkew })

const work = Effect.gen(function*() {
  yield* Tenant.ping
  yield* Tenant.transact(Tasks.add("job", "job"))
  assert.strictEqual((yield* Tasks.accept())._tag, "Some")
}).pipe(Effect.scoped, Effect.provide(Tenant.layer(["clock"])))

it.live("a clock that is an hour ahead is refused by default", () =>
  Effect.map(Effect.flip(Effect.provide(work, backend())), ({ message }) => assert.include(message, "maxClockSkew")))

it.live("maxClockSkew: Infinity turns the check off", () => Effect.provide(work, backend(Infinity)))

it.live("a provided Clock is exempt", () => withClockOffset({ aheadMillis: HOUR }, Effect.provide(work, backend())))

it.live("a Clock that is provided only to the tenant is exempt", () =>
  Effect.provide(withClockOffset({ aheadMillis: HOUR }, work), backend()))
