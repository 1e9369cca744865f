/** Tests that what a caller is told agrees with what happened to its message, in rare orders of events. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Layer, Schedule, Schema } from "effect"
import { Backend, DgenServer, Tenant } from "effect-dgen"
import { WaitingMarkers } from "../../../../src/internal/server/storage/layout/layout.ts"
import {
  commitWith,
  controlledProcess,
  failWith,
  interceptCommits,
  overtake,
  setting
} from "../../../support/commits.ts"
import { inTable } from "../../../support/matchers.ts"
import { race } from "../../../support/races.ts"
import { startDesk } from "../../desk.ts"
import { address, begin, makeShelf, settle } from "../../shelf.ts"
import { HOUR, makeReminders } from "../../storage/timers/reminders.ts"
import { defectOf, inTenant, interceptedTenant, otherTenantLayer, scan } from "../../support.ts"

const { behaviour, client, host, Shelf, texts } = makeShelf()

const remoteClient = Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(client))

for (const [route, sender] of [["an inline", client], ["a queued", remoteClient]] as const) {
  race(`${route} call gets its reply although its timeToLive ends during its locked handler`, function*() {
    yield* host()
    assert.strictEqual(yield* (yield* sender).call("Work", "a", { timeToLive: 100, timeout: 1_500 }), "a")
    assert.deepStrictEqual(yield* texts, ["a"])
  })
}

race("a duplicate that expires behind a lock gets the reply of its original", function*() {
  const [server, idempotencyKey] = [yield* client, "key"]
  yield* begin(server.call("Ask", "a", { idempotencyKey }))
  yield* server.cast("Hold", "b")
  const duplicate = yield* begin(server.call("Ask", "a", { idempotencyKey, timeToLive: 100, timeout: 1_500 }))
  yield* host()
  assert.strictEqual(yield* duplicate.outcome, "a")
})

race("an expired call leaves no row of a server that has never run", function*() {
  yield* Effect.flip((yield* client).call("Ask", "a", { timeToLive: 100 }))
  assert.deepStrictEqual(yield* scan(address.tuid), [])
})

race("a duplicate that was queued with its original gets the deferred reply", function*() {
  const { client, control, host, Shelf } = makeShelf()
  const send = begin((yield* client).call("Wait", { idempotencyKey: "key" }))
  const [original, duplicate] = yield* Effect.all([send, send, host()])
  yield* Tenant.transact(Shelf.replyTo(control.callers[0]!, Exit.succeed("a")))
  assert.deepStrictEqual([yield* original.outcome, yield* duplicate.outcome], ["a", "a"])
})

race("replyTo refuses the caller of another definition that has a call with the same tag", function*() {
  const messages = { Wait: DgenServer.call({ success: Schema.String }) }
  class Twin extends DgenServer.Service<Twin>()("Twin", { state: Schema.Null, messages }) {}
  const { control, host } = makeShelf()
  yield* begin((yield* host()).call("Wait"))
  const exit = yield* Effect.exit(Tenant.transact(Twin.replyTo(control.callers[0]!, Exit.succeed("a"))))
  assert.include(defectOf(exit), "not a call of this definition")
})

/** A process that gets no answer to the commit of a text, and fails to find out whether it was applied. */
const doubtfulProcess = Effect.fnUntraced(function*(text: string) {
  let committer: number | undefined
  const hasText = commitWith(setting(text))
  const backend = interceptCommits(yield* Backend.Backend, (request, commit) => {
    if (committer !== undefined || !hasText(request)) return commit
    return commit.pipe(
      Effect.andThen(Effect.fiberId),
      Effect.map((id) => committer = id),
      Effect.andThen(failWith("CommitUnknown"))
    )
  }, { canLoseReplies: true })
  const begin = Effect.flatMap(Effect.fiberId, (id) => id === committer ? failWith("DiskFull") : backend.begin)
  return inTenant(yield* Effect.provideService(otherTenantLayer, Backend.Backend, { ...backend, begin }))
})

for (const role of ["guest", "host"]) {
  race(`a ${role} does not enqueue an inline call that may have been committed`, function*() {
    const run = yield* doubtfulProcess("payment")
    yield* run(Tenant.transact(Effect.void))
    if (role === "host") yield* run(host())
    else yield* Effect.all([host(), run(Layer.build(Shelf.layerInline(behaviour))), settle])
    const error = yield* Effect.flip((yield* run(client)).call("Ask", "payment"))
    assert.isTrue(error._tag === "BackendError" && error.isMaybeCommitted)
    assert.deepStrictEqual(yield* texts, ["payment"])
  })
}

race("many concurrent calls are enqueued if the queue does not drain", function*() {
  const { server } = yield* startDesk()
  yield* Effect.andThen(server.cast("Put", "crash"), settle)
  yield* begin(Effect.forEach("0123456789", (id) => server.call("Ask", id), { concurrency: "unbounded" }))
  assert.strictEqual(yield* server.queueLength, 11)
})

race("a call that times out during its own enqueue leaves no waiting marker", function*() {
  const other = yield* controlledProcess
  const held = yield* other.hold("late")
  const call = yield* begin((yield* other.run(client)).call("Ask", "late", { timeout: 100 }))
  yield* Effect.all([call.outcome, Effect.sleep(1_000), held.release, Effect.sleep(1_000)])
  assert.isEmpty((yield* scan(address.tuid)).filter(inTable(WaitingMarkers)))
})

race("a call whose locked handler will be retried is not told that a termination has killed it", function*() {
  const { client, control, host } = makeShelf()
  const call = yield* begin((yield* client).call("Work", "crash"))
  const server = yield* host({ deadLetterThreshold: 2, restart: Schedule.spaced("1 second") })
  yield* Effect.delay(server.priorityCast("Close"), 1_100)
  control.isFixed = true
  assert.strictEqual(yield* call.outcome, "crash")
})

race("the first call to a hosted server is not told of a kill when its inline attempt fails", function*() {
  const other = yield* controlledProcess
  const server = yield* other.run(host())
  const failure = yield* other.fail("Conflict", "first")
  assert.strictEqual(yield* Effect.tap(server.call("Ask", "first"), failure.reached), "first")
  assert.deepStrictEqual(yield* texts, ["first"])
})

race("a call that times out while its handler defers the reply leaves no waiting marker", function*() {
  const call = yield* begin((yield* client).call("Wait", { timeout: 500 }))
  yield* Effect.andThen(overtake(host(), Effect.andThen(call.outcome, Effect.sleep(1_000)), "header"), settle)
  assert.isEmpty((yield* scan(address.tuid)).filter(inTable(WaitingMarkers)))
})

race("a queued call is answered although timers become due during every commit of its server", function*() {
  const reminders = makeReminders({ hosted: false })
  const server = yield* Effect.andThen(Effect.scoped(reminders.run), reminders.client)
  for (let delay = 0; delay < 800; delay += 20) yield* server.castLater("Tick", { delay })
  const call = yield* begin(server.call("Postpone", { id: "a", delay: HOUR }, { timeout: 700 }))
  yield* inTenant(yield* interceptedTenant({ after: () => Effect.sleep(40) }))(reminders.run)
  assert.notStrictEqual<unknown>(yield* call.outcome, "CallTimeout")
})
