/** Tests each rule of the backoff request on one slow transaction. The test plays the other processes. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, type Scope } from "effect"
import { type Backend, Tenant, Tuple } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import {
  type BackoffRequest,
  decode,
  encode
} from "../../../src/internal/store/transaction/contention/backoffRequest.ts"
import { inTenant, interceptedTenant } from "../../server/support.ts"
import { commitWith, setting } from "../../support/commits.ts"
import { seed } from "../../support/seed.ts"

const test = (
  title: string,
  body: () => Effect.gen.Return<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>
) => {
  const program = Effect.provide(Effect.scoped(Effect.gen(body)), Tenant.layer(["pauses"]))
  it.live(title, () =>
    Simulation.run(
      { seed, faults: { latencyMillis: 0 } },
      (world) => Effect.flatMap(world.spawn("test", program), ({ exit }) => Effect.flatten(exit))
    ))
}

/** A transaction with such attempts starves from its first conflict. */
const ATTEMPT_MILLIS = 400
const BACKOFF_MILLIS = 2_000

const OLDER: BackoffRequest = { id: "older", ticket: 0n, millis: BACKOFF_MILLIS }
const YOUNGER: BackoffRequest = { id: "younger", ticket: 2n ** 62n, millis: BACKOFF_MILLIS }

const keyOf = (tx: Attempt, name: string) => Tuple.pack([name], tx.keyspace.userPrefix)

const write = (name: string, value: Uint8Array) =>
  Tenant.transact(withAttempt((tx) => Effect.sync(() => tx.set(keyOf(tx, name), value))))

const readRequest = withAttempt((tx) => Effect.map(tx.get(keyOf(tx, "backoff"), "snapshot"), decode))

/** What the other processes do to the transaction. */
interface Script {
  readonly accesses?: ReadonlyArray<"read" | "write">
  readonly conflicts?: number
  /** Their request during the last attempt that conflicts, given that attempt's version of the store. */
  readonly duringAttempt?: (version: bigint) => BackoffRequest
  /** Their request just before each commit of the transaction's own, and just after it. */
  readonly beforeRequest?: BackoffRequest
  readonly afterRequest?: BackoffRequest
}

/** Returns the wait before each retry, the request that each retry has found, and the request that is left in the end. */
const run = Effect.fnUntraced(function*({ accesses = ["write"], conflicts = 1, ...script }: Script) {
  const others = yield* Effect.context<Tenant.Tenant>()
  const interfere = (name: string, value: Uint8Array) => Effect.orDie(Effect.setContext(write(name, value), others))
  const ask = (request?: BackoffRequest) => request === undefined ? Effect.void : interfere("backoff", encode(request))
  const atRequest = (request?: BackoffRequest) => {
    if (request === undefined) return () => Effect.void
    const isRequest = commitWith(setting("backoff"))
    return (commit: Backend.CommitRequest) => isRequest(commit) ? ask(request) : Effect.void
  }
  const tenant = yield* interceptedTenant({
    before: atRequest(script.beforeRequest),
    after: atRequest(script.afterRequest)
  })
  const starts: Array<number> = []
  const found: Array<BackoffRequest | undefined> = []
  yield* inTenant(tenant)(Tenant.transact(withAttempt(Effect.fnUntraced(function*(tx) {
    starts.push(tx.timeMillis)
    found.push(yield* readRequest)
    // As with `callTx`, even the first attempt uses a reservation.
    tx.hasTransactionalCalls = true
    for (const access of accesses) tx.contendFor({ prefixString: "object", backoff: keyOf(tx, "backoff") }, access)
    tx.set(keyOf(tx, "copy"), (yield* tx.get(keyOf(tx, "row"))) ?? Uint8Array.of(0))
    if (starts.length <= conflicts) yield* interfere("row", Uint8Array.of(starts.length))
    if (starts.length === conflicts) yield* ask(script.duringAttempt?.(yield* tx.readVersion))
    yield* Effect.sleep(ATTEMPT_MILLIS)
  }))))
  return {
    waits: Array.zipWith(starts, starts.slice(1), (start, next) => next - start - ATTEMPT_MILLIS),
    found: found.slice(1),
    left: yield* Tenant.transact(readRequest)
  }
})

const assertWaits = (waits: ReadonlyArray<number>, expected: ReadonlyArray<number>) =>
  assert.deepStrictEqual(waits.map((millis) => 50 * Math.round(Math.abs(millis) / 50)), expected)

const assertIsOwn = (request: BackoffRequest | undefined) =>
  assert.approximately(request?.millis ?? 0, 2 * ATTEMPT_MILLIS, 50)

/** The wait after an own request, in which the attempts of the other processes end. */
const SHORT_MILLIS = ATTEMPT_MILLIS / 4

for (const access of ["write", "read"] as const) {
  test(`a starving transaction that ${access}s an object requests a backoff, and clears it when it commits`, function*() {
    const { found, left, waits } = yield* run({ accesses: [access] })
    assertIsOwn(found[0])
    assertWaits(waits, [SHORT_MILLIS])
    assert.isUndefined(left)
  })
}

test("a starving transaction neither renews its request nor backs off", function*() {
  const { found, waits } = yield* run({ conflicts: 5 })
  assert.deepStrictEqual(found, Array.replicate(found[0], 5))
  assertWaits(waits, [SHORT_MILLIS, 0, 0, 0, 0])
})

test("a transaction backs off once for an older request, for at most three seconds, and then clears it", function*() {
  const { left, waits } = yield* run({ duringAttempt: () => ({ ...OLDER, millis: 60_000 }) })
  assertWaits(waits, [3_000])
  assert.isUndefined(left)
})

for (const accesses of [["write", "read"], ["read", "write"]] as const) {
  test(`a transaction that ${accesses[0]}s an object and then ${accesses[1]}s it backs off as a writer`, function*() {
    yield* write("backoff", encode(OLDER))
    assertWaits((yield* run({ accesses, conflicts: 0 })).waits, [BACKOFF_MILLIS])
  })
}

test("a starving transaction replaces a younger request", function*() {
  const { found, waits } = yield* run({ duringAttempt: () => YOUNGER })
  assertIsOwn(found[0])
  assertWaits(waits, [SHORT_MILLIS])
})

test("a transaction commits in spite of a younger request, and leaves it", function*() {
  const { left, waits } = yield* run({ afterRequest: YOUNGER })
  assertWaits(waits, [SHORT_MILLIS])
  assert.deepStrictEqual(left, YOUNGER)
})

test("a request does not replace an older one that has arrived during its commit", function*() {
  const { found, waits } = yield* run({ beforeRequest: OLDER })
  assert.deepStrictEqual(found, [OLDER])
  assertWaits(waits, [BACKOFF_MILLIS])
})

test("a request is written although a younger one arrives during each of its commits", function*() {
  assertIsOwn((yield* run({ beforeRequest: YOUNGER })).found[0])
})

test("a transaction that backoffs have not helped in twelve conflicts lets a younger one go first", function*() {
  const duringAttempt = (ticket: bigint) => ({ ...YOUNGER, ticket })
  assert.isBelow((yield* run({ conflicts: 11, duringAttempt })).waits.at(-1)!, BACKOFF_MILLIS)
  assert.isAtLeast((yield* run({ conflicts: 12, duringAttempt })).waits.at(-1)!, BACKOFF_MILLIS)
})
