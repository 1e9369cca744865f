/** Tests that a message that would violate a unique index changes nothing, whichever way it arrives. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Result } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { inTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { Current, findings } from "./users.ts"

const { behaviour, client, deadLetters, emails, User, write } = Current

const violation = (user: string) =>
  new DgenServer.UniqueViolation({ server: "User", tuid: `["${user}"]`, index: "email" })

const setEmail = (user: string, email: string | null) => behaviour.callTx("SetEmail", email, { tuid: [user] })

storeSuite((name, backend) => {
  const test = makeTests(backend, "unique indexes")

  describe(`${name}: unique indexes`, () => {
    test(
      "a call that violates a unique index fails with UniqueViolation and changes nothing",
      Effect.gen(function*() {
        const host = yield* Layer.build(Current.layer())
        yield* write("ada", "a@")
        yield* write("bob", "b@")
        const bob = yield* Effect.provide(User.hosted({ tuid: ["bob"] }), host)
        const remote = yield* inTenant(yield* otherTenantLayer)(client("bob"))
        const attempts = [
          bob.call("NoisyEmail", "a@"),
          remote.call("NoisyEmail", "a@"),
          bob.priorityCall("NoisyEmail", "a@"),
          bob.priorityCast("CastEmail", "a@"),
          bob.info("InfoEmail", "a@"),
          remote.call("LockedCall", "a@"),
          bob.priorityCast("LockedCast", "a@"),
          (yield* client("eve")).call("Delegate", { to: "bob", email: "a@" })
        ]
        for (const attempt of attempts) assert.deepStrictEqual(yield* Effect.flip(attempt), violation("bob"))
        assert.deepStrictEqual(yield* bob.state, { email: "b@", tags: [], count: 0 })
        assert.deepStrictEqual([yield* bob.timers, yield* bob.locked, yield* deadLetters("bob")], [[], false, []])
        assert.isUndefined(yield* Tenant.transact(Transaction.get(["noise"])))
        assert.isUndefined(yield* (yield* client("eve")).state)
        assert.deepStrictEqual(yield* emails, ["a@ ada", "b@ bob"])
      })
    )

    for (const consumeK of [undefined, 10]) {
      test(
        `a cast that violates a unique index is dead-lettered at once, and its batch continues (consumeK ${consumeK})`,
        Effect.gen(function*() {
          yield* write("ada", "a@")
          const bob = yield* client("bob")
          yield* bob.castAll([
            ["CastEmail", "b@"],
            ["CastEmail", "a@"],
            ["CountEmails"],
            ["LockedCast", "a@"],
            ["CastEmail", "a@", { idempotencyKey: "once" }],
            ["CastEmail", "c@"]
          ])
          yield* Layer.build(Current.layer(consumeK === undefined ? {} : { consumeK }))
          assert.strictEqual(yield* atOnce(bob.call("Bump")), 3)
          const letters = yield* deadLetters("bob")
          assert.lengthOf(letters, 3)
          for (const { cause } of letters) assert.include(cause, "unique index \"email\"")
          assert.deepStrictEqual(yield* emails, ["a@ ada", "c@ bob"])
          yield* write("ada", null)
          yield* bob.cast("CastEmail", "a@", { idempotencyKey: "once" })
          yield* until(emails, (found) => found[0] === "a@ bob")
        })
      )
    }

    test(
      "a violation in a batch of calls undoes only that call",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        yield* write("ada", "a@")
        const bob = yield* client("bob")
        const calls = ["b@", "c@", "a@", "b@", "a@"].map((email) => Effect.result(bob.call("SetEmail", email)))
        const results = yield* Effect.all(calls, { concurrency: "unbounded" })
        assert.deepStrictEqual(results.map(Result.isSuccess), [true, true, false, true, false])
        assert.deepStrictEqual(yield* emails, ["a@ ada", "b@ bob"])
      })
    )

    test(
      "a retry with the same idempotency key gets the same UniqueViolation",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        yield* write("ada", "a@")
        const call = (yield* client("bob")).call("SetEmail", "a@", { idempotencyKey: "once" })
        assert.deepStrictEqual(yield* Effect.flip(call), violation("bob"))
        yield* write("ada", null)
        assert.deepStrictEqual(yield* Effect.flip(call), violation("bob"))
      })
    )

    test(
      "a server whose initial state violates a unique index is not created",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        yield* (yield* client("twin")).call("Bump")
        const twin = yield* client("twin2")
        const keyed = twin.call("Bump", { idempotencyKey: "once" })
        const remote = (yield* inTenant(yield* otherTenantLayer)(client("twin2"))).call("Bump")
        for (const call of [keyed, remote, twin.call("Defer"), twin.call("LockedCall", "t@")]) {
          assert.deepStrictEqual(yield* Effect.flip(call), violation("twin2"))
        }
        assert.isUndefined(yield* twin.state)
        assert.isUndefined(yield* Tenant.transact(Transaction.get(["init", "twin2"])))
        yield* twin.call("SetEmail", "t@")
        assert.deepStrictEqual(yield* Effect.flip(keyed), violation("twin2"))
      })
    )

    test(
      "a server that is stored because its init has written has the entries of its initial state",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        const [twin, twin2] = [yield* client("twin"), yield* client("twin2")]
        yield* twin.call("Peek")
        assert.deepStrictEqual(yield* Effect.flip(twin2.call("Peek")), violation("twin2"))
        assert.deepStrictEqual([yield* emails, yield* twin2.state], [["twin@ twin"], undefined])
        // `init` cancels the timer whose message is being delivered, so no handler runs.
        yield* twin.kill
        yield* twin2.castLater("CastEmail", "late@", { delay: 0, id: "late" })
        yield* until(emails, (found) => found.length > 0)
        assert.deepStrictEqual([yield* emails, yield* findings], [["twin@ twin2"], []])
      })
    )

    test(
      "a duplicate message does not create a terminated server again, and leaves no write of init",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        const twin = yield* client("twin")
        const terminate = twin.call("Terminate", { idempotencyKey: "once" })
        yield* terminate
        yield* Tenant.transact(Transaction.clear(["init", "twin"]))
        yield* Effect.andThen(twin.cast("CastEmail", null, { idempotencyKey: "once" }), terminate)
        const key = yield* Tenant.transact(Transaction.get(["init", "twin"]))
        assert.deepStrictEqual([key, yield* twin.state, yield* emails], [undefined, undefined, []])
      })
    )

    test(
      "a transaction can swap unique keys, and can catch a violation of one callTx",
      Effect.gen(function*() {
        const caught = yield* Tenant.transact(Effect.gen(function*() {
          yield* Effect.all([setEmail("ada", "a@"), setEmail("bob", "b@")])
          const error = yield* Effect.flip(setEmail("bob", "a@"))
          yield* Effect.all([setEmail("ada", null), setEmail("bob", "a@"), setEmail("ada", "b@")])
          return error
        }))
        assert.deepStrictEqual(caught, violation("bob"))
        assert.deepStrictEqual(yield* emails, ["a@ bob", "b@ ada"])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "of many concurrent insertions of a unique key in several processes, exactly one succeeds",
      Effect.gen(function*() {
        yield* Effect.all([Current.startHost, Current.startHost])
        const tenants = [yield* otherTenantLayer, yield* otherTenantLayer]
        const insert = (i: number) => {
          const [user, email] = [`user${i}`, `${i % 3}@`]
          const call = Effect.flatMap(client(user), (it) => it.call("SetEmail", email, { timeout: "1 minute" }))
          const send: Effect.Effect<void, Effect.Error<typeof call | ReturnType<typeof write>>, Tenant.Tenant> =
            i % 5 === 0 ? write(user, email) : call
          return inTenant(tenants[i % 2]!)(send).pipe(
            Effect.as([`${email} ${user}`]),
            Effect.catchTag("UniqueViolation", () => Effect.succeed([]))
          )
        }
        const won = yield* Effect.all(Array.from({ length: 30 }, (_, i) => insert(i)), { concurrency: "unbounded" })
        assert.lengthOf(won.flat(), 3)
        assert.deepStrictEqual(yield* emails, won.flat().sort())
      })
    )
  })
})
