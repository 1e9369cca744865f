/**
 * Scenarios in which a server terminates. After each scenario, once all retention periods have passed, the server must
 * have no row.
 */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant, type Tuple } from "effect-dgen"
import { takeRaw } from "../../support/rawQueue.ts"
import { type TestServices, until } from "../support.ts"
import type { Accounts } from "./accounts.ts"

type Termination = (accounts: Accounts, tuid: Tuple.Tuple) => Effect.Effect<void, unknown, TestServices>

const untilTerminated = ({ Account }: Accounts, tuid: Tuple.Tuple) =>
  Effect.flatMap(Account.client({ tuid }), (client) => until(client.state, (state) => state === undefined))

/** Terminates a server that has two dead letters, and returns their ids. */
const withDeadLetters = Effect.fnUntraced(function*({ name, open }: Accounts, tuid: Tuple.Tuple) {
  const account = yield* open(tuid)
  yield* account.castAll([["Add", "a"], ["Crash"], ["Crash"]])
  yield* account.call("Close")
  const { items } = yield* Tenant.transact(Admin.deadLetters.list(name, tuid))
  assert.lengthOf(items, 2)
  return items.map(({ id }) => id)
})

export const terminations: Record<string, Termination> = {
  "by an inline call": Effect.fnUntraced(function*({ open }, tuid) {
    const account = yield* open(tuid)
    yield* account.call("Append", "a")
    yield* account.call("Close")
  }),
  "by a queued cast": Effect.fnUntraced(function*(accounts, tuid) {
    const account = yield* accounts.open(tuid)
    yield* account.call("Append", "a")
    yield* account.castAll([["Add", "b"], ["CloseLater"]])
    yield* untilTerminated(accounts, tuid)
  }),
  "with idempotency keys": Effect.fnUntraced(function*({ open }, tuid) {
    const account = yield* open(tuid)
    yield* account.cast("Add", "a", { idempotencyKey: "add" })
    yield* account.call("Close", { idempotencyKey: "close" })
  }),
  "with idempotency keys in two incarnations": Effect.fnUntraced(function*({ open }, tuid) {
    for (const key of ["first", "second"]) yield* (yield* open(tuid)).call("Close", { idempotencyKey: key })
  }),
  "with pending timers": Effect.fnUntraced(function*({ open }, tuid) {
    const account = yield* open(tuid)
    yield* account.call("Append", "a", { idempotencyKey: "append" })
    yield* account.castLater("Add", "once", { delay: "1000 days" })
    yield* account.castLater("Add", "again", { every: "1000 days", id: "again" })
    yield* account.call("Close")
  }),
  "by a timer": Effect.fnUntraced(function*(accounts, tuid) {
    const account = yield* accounts.open(tuid)
    yield* account.call("Append", "a")
    yield* account.castLater("CloseLater", { delay: 0 })
    yield* untilTerminated(accounts, tuid)
  }),
  "before a timer is set and cancelled": Effect.fnUntraced(function*({ Account, open }, tuid) {
    yield* (yield* open(tuid)).call("Close")
    const client = yield* Account.client({ tuid })
    assert.isTrue(yield* client.cancelTimer(yield* client.castLater("Add", "a", { delay: "1000 days" })))
  }),
  "with dead letters that are removed individually": Effect.fnUntraced(function*(accounts, tuid) {
    const remove = (id: string) => Tenant.transact(Admin.deadLetters.remove(accounts.name, tuid, id))
    yield* Effect.forEach(yield* withDeadLetters(accounts, tuid), remove, { concurrency: "unbounded" })
  }),
  "with dead letters that are removed in bulk": Effect.fnUntraced(function*(accounts, tuid) {
    yield* withDeadLetters(accounts, tuid)
    assert.strictEqual(yield* Admin.deadLetters.removeAll(accounts.name, tuid), 2)
  }),
  "before a message is queued and consumed by an operator": Effect.fnUntraced(function*({ Account, open }, tuid) {
    yield* (yield* open(tuid)).call("Close")
    yield* Tenant.transact(Account.castTx("Ignore", undefined, { tuid }))
    yield* Tenant.transact(takeRaw(Account.queue({ tuid }), 1))
  }),
  "after a call timed out": Effect.fnUntraced(function*({ open }, tuid) {
    const account = yield* open(tuid)
    assert.strictEqual((yield* Effect.flip(account.call("Hang", { timeout: 1 })))._tag, "CallTimeout")
    // A call that timed out before it was handled would otherwise follow the termination.
    yield* account.call("Append", "a")
    yield* account.call("Close")
  }),
  "by a call without a reply": Effect.fnUntraced(function*({ open }, tuid) {
    assert.strictEqual((yield* Effect.flip((yield* open(tuid)).call("CloseSilently")))._tag, "ServerKilled")
  }),
  "after a lock": Effect.fnUntraced(function*({ open }, tuid) {
    const account = yield* open(tuid)
    yield* account.call("Work")
    yield* account.call("Close")
  }),
  "by a locked handler": Effect.fnUntraced(function*({ open }, tuid) {
    yield* (yield* open(tuid)).call("CloseLocked", { replies: true }, { idempotencyKey: "close" })
  }),
  "by a locked handler without a reply": Effect.fnUntraced(function*({ open }, tuid) {
    const error = yield* Effect.flip((yield* open(tuid)).call("CloseLocked", { replies: false }))
    assert.strictEqual(error._tag, "ServerKilled")
  }),
  "and is killed while it has idempotency records": Effect.fnUntraced(function*(accounts, tuid) {
    const account = yield* accounts.open(tuid)
    yield* account.cast("Crash")
    yield* account.call("Close", { idempotencyKey: "close" })
    yield* account.kill
  })
}
