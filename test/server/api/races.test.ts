/** Tests starts, kills, terminations and an operator's changes that another process overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { Admin, DgenServer, Tenant, Tuple } from "effect-dgen"
import { markWaiting } from "../../../src/internal/server/core/replies/replyDelivery.ts"
import { recordLoadFailure } from "../../../src/internal/server/storage/state/loadFailure.ts"
import { INSTANCE_ID_BYTES } from "../../../src/internal/store/table/limits.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { clearing, controlledProcess, overtake } from "../../support/commits.ts"
import { assertConsistent, backgroundStep, race } from "../../support/races.ts"
import { Desk, detail, operate, queued, startDesk } from "../desk.ts"
import { Feed } from "../extensions/projections/feed.ts"
import { address, begin, makeShelf, settle } from "../shelf.ts"
import { scan, serverKeys } from "../support.ts"
import { rowsContaining } from "./tickets.ts"

const { transact } = Tenant
const { client, host, kill, put, Shelf, texts } = makeShelf()

race("a slow first start does not replace the state that another process has stored meanwhile", function*() {
  const rival = Effect.flatMap(startDesk(), ({ server }) => server.call("Ask", "a"))
  const [{ server }] = yield* Effect.andThen(
    // The first start of a definition also stores its description, on which the two starts would conflict.
    Effect.scoped(Effect.flatMap(startDesk(), ({ server }) => server.kill)),
    overtake(startDesk(), rival, "header")
  )
  assert.deepStrictEqual(yield* server.call("Ids"), ["a"])
})

race("a slow batch keeps the change of another process's priority message", function*() {
  const { server } = yield* startDesk({ consume: false })
  yield* server.cast("Put", "queued")
  yield* overtake(startDesk(), server.info("Tell", "priority"), "queued")
  assert.deepStrictEqual(yield* server.call("Ids"), ["priority", "queued"])
})

const ENDS_OF_LOCK = {
  "breaking a lock": () => Admin.servers.unlock("Shelf", address.tuid),
  "removing the message of a lock": (id: string) => Admin.messages.remove("Shelf", address.tuid, id)
}

for (const [title, end] of Object.entries(ENDS_OF_LOCK)) {
  race(`${title} keeps the change of a priority message that overtakes it`, function*() {
    const server = yield* host()
    yield* Effect.andThen(server.cast("Hold", "held"), settle)
    const { lock } = yield* transact(Admin.servers.get("Shelf", address.tuid))
    yield* overtake(transact(Effect.asVoid(end(lock!.token))), server.priorityCast("Put", "a"))
    assert.deepStrictEqual(yield* texts, ["a"])
  })
}

race("a call that is enqueued during a kill fails with ServerKilled", function*() {
  const [, call] = yield* overtake(kill, begin((yield* client).call("Ask", "a")))
  assert.strictEqual(yield* call.outcome, "ServerKilled")
})

race("a kill answers a caller behind a damaged waiting marker and a whole page of others", function*() {
  const [keys, instance] = [yield* serverKeys(address.tuid, "Shelf"), new Uint8Array(INSTANCE_ID_BYTES)]
  yield* backgroundStep((tx) =>
    Effect.sync(() => {
      tx.set(Tuple.pack(["damaged"], keys.waiting), Uint8Array.of(1))
      for (let id = 0; id < 1_000; id++) markWaiting(tx, keys, { instance, id, millis: 1 })
    })
  )
  const call = yield* begin((yield* client).call("Ask", "a"))
  yield* kill
  assert.strictEqual(yield* call.outcome, "ServerKilled")
})

race("a call whose reply is deferred during a termination fails with ServerKilled", function*() {
  const { behaviour, client, host, Shelf } = makeShelf()
  const other = yield* controlledProcess
  const server = yield* other.run(host())
  yield* Layer.build(Shelf.layerInline(behaviour))
  // An earlier caller has set the alarm for the waiting markers, so that the later one writes only its marker.
  yield* begin(server.call("Wait"))
  const held = yield* other.hold(clearing("header"))
  yield* Effect.andThen(Effect.forkChild(server.priorityCast("Close")), held.reached)
  const call = yield* begin((yield* client).call("Wait"))
  yield* held.release
  assert.strictEqual(yield* call.outcome, "ServerKilled")
})

/** Gives the server a state, an idempotency record, a timer, a dead letter and a queued message. */
const populate = Effect.scoped(Effect.gen(function*() {
  const server = yield* host({ deadLetterThreshold: 1 })
  yield* server.castAll([["Put", "private", { idempotencyKey: "private" }], ["Put", "crash private"]])
  yield* Effect.andThen(server.castLater("Put", "private", { delay: "1 day" }), settle)
})).pipe(Effect.andThen(put("private")))

/** The notification log keeps a tuid until it is trimmed, and the expiry index an idempotency key until it is due. */
const leftovers = (text: string) =>
  Effect.map(rowsContaining(text), (keys) => keys.filter((key) => !/log|expiry.*private/s.test(key)))

/** Starts a kill that conflicts until it falls back to two transactions, and holds the commit of the first. */
const beginContendedKill = Effect.gen(function*() {
  const other = yield* controlledProcess
  for (let count = 0; count < 16; count++) yield* other.fail("Conflict", clearing("shelf"))
  const [first, second] = [yield* other.hold(clearing("shelf")), yield* other.hold(clearing("shelf"))]
  const fiber = yield* Effect.tap(Effect.forkChild(other.run(kill)), first.reached)
  return {
    commitFirst: Effect.andThen(first.release, second.reached),
    finish: Effect.andThen(second.release, Fiber.join(fiber))
  }
})

race("a kill leaves no row that names its server, except in the notification log and the expiry index", function*() {
  assert.isNotEmpty(yield* Effect.andThen(populate, leftovers("shelf")))
  assert.deepStrictEqual(yield* Effect.andThen(kill, leftovers("shelf")), [])
})

race("a kill in two transactions deletes the data in the first, and answers the callers in the second", function*() {
  yield* populate
  const call = yield* begin((yield* client).call("Ask", "private", { timeout: "1 minute" }))
  const { commitFirst, finish } = yield* beginContendedKill
  yield* commitFirst
  assert.deepStrictEqual(yield* leftovers("private"), [])
  yield* finish
  assert.deepStrictEqual([yield* call.outcome, yield* leftovers("shelf")], ["ServerKilled", []])
})

race("a server is counted as deleted once if another kill overtakes a kill in two transactions", function*() {
  const { commitFirst, finish } = yield* Effect.andThen(populate, beginContendedKill)
  yield* Effect.all([kill, commitFirst, finish, assertConsistent])
})

race("a consumer continues if an operator removes a message while its crash is being recorded", function*() {
  yield* (yield* Desk.client()).castAll([["Put", "crash"], ["Put", "b"]])
  const [first] = yield* queued
  const [{ server }] = yield* overtake(startDesk(), operate("remove", first!.id), "crash failed")
  assert.deepStrictEqual(yield* server.call("Ids"), ["b"])
})

race("a purge also erases a server that gets a message after the purge has passed it", function*() {
  yield* put("a")
  const rival = transact(Shelf.castLaterTx("Put", "b", { tuid: ["shelf", 1], delay: "1 day" }))
  yield* overtake(Shelf.purge({ prefix: address.tuid }), rival)
  assert.deepStrictEqual(yield* scan(["shelf", 1]), [])
})

/** Creates the server with an inline call, which writes neither its queue nor a waiting marker. */
const create = Effect.scoped(Effect.flatMap(host(), (server) => server.call("Ask", "a")))

race("a server that is created during a kill is counted as deleted", function*() {
  yield* Effect.all([Effect.scoped(host()), overtake(kill, create), assertConsistent])
})

race("a server that is created during both transactions of a kill is counted as deleted", function*() {
  const { commitFirst, finish } = yield* Effect.andThen(Effect.scoped(host()), beginContendedKill)
  yield* Effect.all([create, commitFirst, create, finish, assertConsistent])
})

race("a purge erases a server whose kill has stopped after the first of two transactions", function*() {
  const { commitFirst, finish } = yield* Effect.andThen(create, beginContendedKill)
  yield* Effect.andThen(commitFirst, Shelf.purge({ prefix: address.tuid }))
  assert.deepStrictEqual(yield* leftovers("shelf"), [])
  yield* finish
})

race("a termination leaves no row of a timer, of ended subscriptions or of another process's failed load", function*() {
  const server = yield* host()
  yield* Effect.andThen(server.call("Ask", "a"), server.castLater("Put", "b", { delay: "1 day" }))
  yield* transact(Shelf.endSubscriptionsTx(address))
  const target = { keys: yield* serverKeys(address.tuid, "Shelf"), tenant: yield* CurrentTenant }
  yield* recordLoadFailure(target, { error: new Error("a bug in the migration") })
  yield* Effect.andThen(server.priorityCast("Close"), settle)
  assert.deepStrictEqual(yield* leftovers("shelf"), [])
})

race("a projection learns of a kill in two transactions, although the server has no events", function*() {
  const deleted: Array<unknown> = []
  const onDelete = ({ tuid }: { readonly tuid: unknown }) => Effect.sync(() => deleted.push(tuid))
  const behaviour = Feed.behaviour({ init: Effect.succeed(0), handlers: { Note: () => DgenServer.noReply(1) } })
  yield* Layer.build(Layer.merge(Feed.layerHost(behaviour), Feed.layerProjection("p", () => Effect.void, { onDelete })))
  const other = yield* controlledProcess
  const feed = yield* other.run(Feed.client(address))
  yield* Effect.andThen(feed.cast("Note"), settle)
  for (let count = 0; count < 16; count++) yield* other.fail("Conflict", clearing("shelf"))
  yield* Effect.andThen(feed.kill, Effect.sleep("1 second"))
  assert.deepStrictEqual(deleted, [address.tuid])
})

race("a cast that overtakes the last batch of a started server counts towards the length of its queue", function*() {
  const other = yield* controlledProcess
  const { server } = yield* startDesk({ consume: false })
  const held = yield* Effect.andThen(other.run(startDesk()), other.hold("first"))
  yield* Effect.all([server.cast("Put", "first"), held.reached, server.cast("Put", "crash"), held.release, settle])
  assert.strictEqual((yield* detail).queueLength, 1)
})
