/** What a process with a wrong clock may still do, and the processes whose clock is not compared with the database's. */
import { assert, it } from "@effect/vitest"
import { Clock, Effect, Layer } from "effect"
import { Admin, DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { afterEach, beforeEach, vi } from "vitest"
import { Approval, cleanQueue, Desk, queue, Tasks } from "../../store/tenant/everyWork.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { untilTrue } from "../../support/until.ts"
import { freshSchema, server } from "./support.ts"

const HOUR = 3_600_000

const realNow = Date.now
let offsetMillis = 0

beforeEach(() => {
  offsetMillis = HOUR
  vi.spyOn(Date, "now").mockImplementation(() => realNow() + offsetMillis)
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

for (const [direction, millis] of Object.entries({ ahead: 9_000 * HOUR, behind: -9_000 * HOUR })) {
  it.live(`tools, sends and cleanups use the database's time after the clock has jumped ${direction}`, () =>
    Effect.gen(function*() {
      offsetMillis = 0
      yield* Tenant.transact(Tasks.add("job", "job"))
      const elements = yield* queue
      yield* Effect.andThen(elements.offer("element"), elements.take(() => Effect.void))

      offsetMillis = millis
      assert.strictEqual(yield* cleanQueue(HOUR), 1)
      const desk = yield* Desk.client({ tuid: ["desk"] })
      yield* desk.castLater("Note", "timer", { delay: HOUR / 2 })
      yield* Tenant.transact(Admin.tenants.pause())
      const { at, items } = yield* Admin.tenants.problems({ olderThan: HOUR })
      assert.deepStrictEqual(items.map(({ _tag }) => _tag), ["pausedTenant"])
      for (const time of [at, items[0]!.startedAt!, (yield* desk.timers)[0]!.due]) {
        assert.closeTo(time.epochMilliseconds, realNow(), HOUR)
      }
    }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["clock"]), backend()))))
}

it.live("a workflow keeps the right time if its activity ends directly after a jump of the clock", () =>
  Effect.gen(function*() {
    offsetMillis = 0
    const times: Array<number> = []
    const execute = Effect.sync(() => {
      offsetMillis = 9_000 * HOUR
    })
    const readTime = Effect.map(Clock.currentTimeMillis, (millis) => void times.push(millis))
    const worker = Approval.toLayer(() => Effect.andThen(Activity.make({ name: "jump", execute }), readTime))
    yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer()))
    yield* Tenant.transact(DgenWorkflow.startTx(Approval, { name: "a", waitMillis: 0 }))
    yield* untilTrue(() => times.length > 0)
    assert.closeTo(times[0]!, realNow(), HOUR)
  }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["clock"]), backend()))))
