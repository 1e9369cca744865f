/** Tests streams that follow an event log. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Scope, Stream } from "effect"
import { Backend, BackendError, Tenant } from "effect-dgen"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { chats, countEventReads, errorTag, eventsOf, follow, numbered } from "./support.ts"

const { append, Chat, client, read } = chats()

/** Returns a client in another tenant layer, whose transactions fail while `getReason` returns a reason. */
const clientThatFails = Effect.fnUntraced(function*(getReason: () => BackendError.Reason | undefined) {
  const real = yield* Backend.Backend
  const begin = Effect.suspend(() => {
    const reason = getReason()
    return reason === undefined ? real.begin : Effect.fail(new BackendError.BackendError({ reason }))
  })
  const layer = yield* Layer.build(Layer.provide(
    Layer.fresh(Tenant.layer((yield* Tenant.Tenant).path)),
    Layer.succeed(Backend.Backend, { ...real, begin })
  ))
  return yield* inTenant(layer)(client)
})

storeSuite((store, backend) =>
  describe(`${store}: following events`, () => {
    const test = makeTests(backend, "following")

    test(
      "a follower in another process gets each event after its cursor exactly once and in commit order",
      Effect.gen(function*() {
        yield* append(numbered(600))
        const { cursor } = (yield* read({ limit: 10 })).items[9]!
        const chat = yield* inTenant(yield* otherTenantLayer)(client)
        const follower = yield* follow(chat.events({ cursor }))
        for (const text of numbered(20, 600)) yield* append([text])
        assert.deepStrictEqual(yield* follower.take(610), numbered(610, 10))
        yield* append(["last"])
        assert.deepStrictEqual(yield* follower.take(), ["last"])
      })
    )

    test(
      "a stream with follow: false ends at the end of the log",
      Effect.gen(function*() {
        const stream = (yield* client).events({ follow: false })
        assert.deepStrictEqual(yield* Stream.runCollect(stream), [])
        yield* append(numbered(512))
        assert.deepStrictEqual(eventsOf(yield* Stream.runCollect(stream)), numbered(512))
      })
    )

    test.slow(
      "a thousand followers of one log cost the store what one follower costs",
      Effect.gen(function*() {
        let reads = 0
        const layer = yield* interceptedTenant({ reads: (yield* countEventReads(() => reads++)).reads })
        const chat = yield* inTenant(layer)(client)
        yield* append(["first"])
        const readsWith = Effect.fnUntraced(function*(count: number) {
          const { cursor } = (yield* read({ reverse: true })).items[0]!
          let received = 0
          reads = 0
          const followOne = Stream.runForEach(chat.events({ cursor }), () => Effect.sync(() => received++))
          yield* Effect.replicateEffect(Effect.forkScoped(followOne), count)
          for (let round = 1; round <= 10; round++) {
            yield* append(["a", "b"])
            yield* until(Effect.sync(() => received), (total) => total === 2 * round * count)
          }
          return reads
        }, Effect.scoped)
        const one = yield* readsWith(1)
        assert.isAtMost(yield* readsWith(1_000), one + 10)
      })
    )

    test(
      "a follower that has stopped reading delays no other follower, and later gets every event",
      Effect.gen(function*() {
        const chat = yield* client
        yield* append(["0"])
        const slow = yield* Stream.toPull(chat.events())
        const received = eventsOf(yield* slow)
        const fast = yield* follow(chat.events())
        // The events exceed the followers' shared cache.
        const texts = numbered(60, 1).map((text) => text.padEnd(100_000))
        for (const text of texts) yield* append([text])
        assert.lengthOf(yield* atOnce(fast.take(61)), 61)
        while (received.length < 61) received.push(...eventsOf(yield* slow))
        assert.deepStrictEqual(received.map(Number), numbered(61).map(Number))
      })
    )

    test(
      "a follower fails with CursorExpired when its server is killed, and a new follower sees only new events",
      Effect.gen(function*() {
        const chat = yield* inTenant(yield* otherTenantLayer)(client)
        yield* append(["secret"])
        const running = yield* follow(chat.events())
        // A follower that does not read keeps the first page in the shared cache.
        const stalled = yield* Stream.toPull(chat.events())
        yield* Effect.all([running.take(), stalled])
        yield* (yield* client).kill
        const fresh = yield* follow(chat.events())
        yield* append(["new"])
        assert.deepStrictEqual(yield* fresh.take(), ["new"])
        assert.strictEqual(yield* errorTag(running.take()), "CursorExpired")
        assert.strictEqual(yield* errorTag(stalled), "CursorExpired")
      })
    )

    test(
      "a new follower gets no killed event from the pages that earlier followers have read",
      Effect.gen(function*() {
        const chat = yield* client
        yield* append(["secret"])
        yield* Effect.flatten(Stream.toPull(chat.events()))
        yield* chat.kill
        yield* append(["new"])
        assert.deepStrictEqual(yield* (yield* follow(chat.events())).take(), ["new"])
      })
    )

    test(
      "a stalled follower gets no killed event from the pages that other followers have read",
      Effect.gen(function*() {
        const chat = yield* client
        yield* append(["first"])
        const stalled = yield* Stream.toPull(chat.events())
        const [{ cursor }] = yield* stalled
        yield* append(["secret"])
        yield* Stream.runHead(chat.events({ cursor }))
        // The kill has reached this process when a follower of another log has seen a later commit.
        const other = yield* follow((yield* Chat.client({ tuid: ["bob"] })).events())
        yield* Effect.andThen(append(["before"], ["bob"]), other.take())
        yield* chat.kill
        yield* Effect.andThen(append(["after"], ["bob"]), other.take())
        assert.strictEqual(yield* errorTag(stalled), "CursorExpired")
      })
    )

    test(
      "a stream of events fails if the store is corrupt, or if its tenant layer closes during an outage",
      Effect.gen(function*() {
        const corrupt = new BackendError.Corrupt({ message: "damaged" })
        let reason: BackendError.Reason | undefined
        const scope = yield* Scope.make()
        const chat = yield* Scope.provide(clientThatFails(() => reason), scope)
        const failure = (follow: boolean) => Effect.flip(Stream.runDrain(chat.events({ follow })))
        reason = corrupt
        for (const follow of [true, false]) assert.nestedPropertyVal(yield* failure(follow), "reason._tag", "Corrupt")
        reason = new BackendError.InvalidArgument({ message: "permission denied" })
        const waiting = yield* Effect.forkChild(failure(true))
        yield* Effect.andThen(idle, Scope.close(scope, Exit.void))
        assert.nestedPropertyVal(yield* Fiber.join(waiting), "reason._tag", "Closed")
      })
    )

    test(
      "a follower resumes by itself after an outage of the store",
      Effect.gen(function*() {
        let isDown = false
        const chat = yield* clientThatFails(() =>
          isDown ? new BackendError.Unavailable({ message: "refused" }) : undefined
        )
        const early = yield* follow(chat.events())
        yield* append(["before"])
        yield* early.take()
        isDown = true
        const late = yield* follow(chat.events())
        yield* append(["during"])
        // The outage outlasts the retries of one transaction.
        yield* Effect.sleep(store.startsWith("foundationdb") ? "1 second" : "70 seconds")
        isDown = false
        assert.deepStrictEqual(yield* early.take(), ["during"])
        assert.deepStrictEqual(yield* late.take(2), ["before", "during"])
      })
    )

    test(
      "a follower fails with Closed when its tenant layer closes",
      Effect.gen(function*() {
        const scope = yield* Scope.make()
        const chat = yield* inTenant(yield* Scope.provide(otherTenantLayer, scope))(client)
        const fiber = yield* Effect.forkChild(Effect.flip(Stream.runDrain(chat.events())))
        yield* idle
        yield* Scope.close(scope, Exit.void)
        assert.nestedPropertyVal(yield* Fiber.join(fiber), "reason._tag", "Closed")
      })
    )
  })
)
