/** Tests that servers of different definitions are independent even if they have the same tuid. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Stream } from "effect"
import { Admin, Tenant, type Tuple } from "effect-dgen"
import type { DeadLetterRow } from "../../../src/internal/tools/admin/servers/detail.ts"
import type { ServerListOptions } from "../../../src/internal/tools/admin/servers/list.ts"
import { takeRaw } from "../../support/rawQueue.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { atOnce } from "../../support/within.ts"
import { makeTests } from "../support.ts"
import { type Accounts, accounts } from "./accounts.ts"

const tuid = ["ada"]
const { transact } = Tenant

/**
 * Returns everything that `Admin` shows of a server, except the queue counters, which a host resets when the server is
 * idle.
 */
const snapshot = (name: string) =>
  transact(Effect.all([
    Effect.map(Admin.servers.get(name, tuid), (server) => ({ ...server, pushed: 0, taken: 0 })),
    Admin.servers.queue(name, tuid),
    Admin.deadLetters.list(name, tuid),
    Admin.servers.timers(name, tuid),
    Admin.servers.idempotencyKeys(name, tuid)
  ]))

/** Gives a server a state, an idempotency record, a dead letter and a timer. */
const populate = Effect.fnUntraced(function*({ name, open }: Accounts) {
  const account = yield* open(tuid)
  yield* account.cast("Crash")
  assert.deepStrictEqual(yield* account.call("Append", name, { idempotencyKey: "same" }), [name])
  yield* account.castLater("Add", name, { delay: "1 hour", id: "same" })
  return account
})

const KINDS = [["hosted", "hosted"], ["started", "started"], ["hosted", "started"], ["started", "hosted"]] as const

storeSuite((store, backend) => {
  const test = makeTests(backend, "addresses")

  describe(`${store}: addresses`, () => {
    for (const [kind, other] of KINDS) {
      test(
        `no operation on a ${kind} server reads or changes a ${other} server of another definition with the same tuid`,
        Effect.gen(function*() {
          const started = yield* Deferred.make<void>()
          const locked = Effect.andThen(Deferred.succeed(started, undefined), Effect.never)
          // The packed name of the neighbour starts with the bytes of the packed "Cart".
          const neighbours = accounts("Cart\0", other === "hosted", { locked })
          const neighbour = yield* populate(neighbours)
          const waiting = yield* Effect.forkChild(neighbour.call("Work", { timeout: "1 minute" }))
          yield* Deferred.await(started)
          yield* neighbour.cast("Add", "queued")
          const before = yield* snapshot(neighbours.name)
          const [{ id }] = before[2].items as [DeadLetterRow]

          const carts = accounts("Cart", kind === "hosted")
          const client = yield* carts.Account.client({ tuid })
          assert.deepStrictEqual(
            yield* Effect.all([client.state, client.locked, client.queueLength, client.timers, client.result("same")]),
            [undefined, false, 0, [], { _tag: "Unknown" }]
          )
          assert.deepInclude(yield* Effect.flip(Admin.servers.kill("Cart", tuid)), {
            _tag: "NameNotFound",
            kind: "definition"
          })
          const cart = yield* populate(carts)
          assert.deepInclude(yield* Effect.flip(transact(Admin.deadLetters.remove("Cart", tuid, id))), {
            _tag: "NameNotFound",
            kind: "dead letter"
          })
          assert.isFalse(yield* transact(Admin.servers.unlock("Cart", tuid)))
          yield* transact(Admin.servers.cancelTimer("Cart", tuid, "same"))
          assert.strictEqual((yield* Admin.deadLetters.requeueAll("Cart", tuid)).requeued, 1)
          yield* transact(Admin.servers.cast("Cart", tuid, "Add", "manual"))
          assert.deepStrictEqual(yield* cart.call("Append", "last"), ["Cart", "manual", "last"])
          assert.strictEqual(yield* Admin.deadLetters.removeAll("Cart", tuid), 1)
          assert.deepStrictEqual(yield* transact(takeRaw(carts.Account.queue({ tuid }), 10)), [])
          yield* cart.call("Close")
          yield* (yield* carts.open(tuid)).kill
          yield* (yield* carts.open(tuid)).call("Append", "again")
          yield* Admin.servers.kill("Cart", tuid)

          assert.deepStrictEqual(yield* snapshot(neighbours.name), before)
          assert.isUndefined(waiting.pollUnsafe())
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
          yield* Fiber.interrupt(waiting)
        })
      )
    }

    test(
      "a locked handler can call a server of another definition that has the same tuid",
      Effect.gen(function*() {
        const mailboxes = accounts("Mailbox", false)
        yield* mailboxes.open(tuid)
        const mailbox = yield* mailboxes.Account.client({ tuid })
        const locked = Effect.orDie(Effect.asVoid(mailbox.call("Append", "from the cart")))
        yield* (yield* accounts("Cart", false, { locked }).open(tuid)).call("Work")
        assert.deepStrictEqual(yield* mailbox.state, ["from the cart"])
      })
    )

    test(
      "a durable action does not wait for the outbox of another definition's server with the same tuid",
      Effect.gen(function*() {
        const sent: Array<string> = []
        const done = yield* Deferred.make<void>()
        const send = (text: string) =>
          Effect.suspend(() => sent.push(text) === 2 ? Effect.asVoid(Deferred.succeed(done, undefined)) : Effect.void)
        yield* (yield* accounts("Cart", true, { send: () => Effect.never }).open(tuid)).call("Mail")
        yield* (yield* accounts("Mailbox", true, { send }).open(tuid)).call("Mail")
        yield* atOnce(Deferred.await(done))
        assert.deepStrictEqual(sent, ["Mailbox 1", "Mailbox 2"])
      })
    )

    test(
      "a definition name of 256 bytes works with the longest tuid and idempotency key, and a longer name is rejected",
      Effect.gen(function*() {
        const account = yield* accounts("n".repeat(256), false).open(["t".repeat(8_998)])
        yield* account.call("Close", { idempotencyKey: "\0".repeat(256) })
        for (const name of ["n".repeat(257), "\0".repeat(129)]) {
          assert.throws(() => accounts(name, false), TypeError, "at most 256 bytes")
        }
      })
    )

    test(
      "listings page through definitions that share tuids and show each address once",
      Effect.gen(function*() {
        const names = ["A", "A\0", "B"]
        const tuids: ReadonlyArray<Tuple.Tuple> = [["a"], ["m", 1], ["m", 1, null], ["m", 2], ["z"]]
        for (const name of names) {
          const { Account, open } = accounts(name, true)
          for (const tuid of tuids) yield* (yield* open(tuid)).call("Append", name)
          assert.deepStrictEqual((yield* transact(Account.list())).items, tuids)
        }
        const listed = (options: ServerListOptions) =>
          Effect.map(
            Stream.runCollect(Admin.servers.listAll(options)),
            (rows) => rows.map(({ definition, tuid }) => [definition, tuid.text])
          )
        const addresses = (names: ReadonlyArray<string>, tuids: ReadonlyArray<Tuple.Tuple>) =>
          names.flatMap((name) => tuids.map((tuid) => [name, Admin.formatTuid(tuid)]))
        for (const page of [{ limit: 1 }, { scanLimit: 1 }, { limit: 2 }, {}]) {
          assert.deepStrictEqual(yield* listed(page), addresses(names, tuids))
          assert.deepStrictEqual(yield* listed({ ...page, definition: "A" }), addresses(["A"], tuids))
          assert.deepStrictEqual(yield* listed({ ...page, prefix: ["m"] }), addresses(names, tuids.slice(1, 4)))
          assert.deepStrictEqual(
            yield* listed({ ...page, definition: "A\0", prefix: ["m", 1] }),
            addresses(["A\0"], tuids.slice(1, 3))
          )
          assert.deepStrictEqual(yield* listed({ ...page, prefix: ["n"] }), [])
        }
      })
    )
  })
})
