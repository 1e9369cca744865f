/** Tests the invariants of a permit pool on generated histories. */
import { assert, it } from "@effect/vitest"
import { Array, Schema } from "effect"
import { constVoid } from "effect/Function"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { PermitPool, type PoolPermit } from "../../../src/internal/base/scheduling/permitPool.ts"
import { SHARED_CLASSES, type SharedClass, SHARES } from "../../../src/internal/base/scheduling/workClass.ts"

const between = (minimum: number, maximum: number) => Schema.Int.check(Schema.isBetween({ minimum, maximum }))

const inputs = { seed: between(1, 1_000_000), size: between(2, 12) }

/** A pool, and a record of who waits and holds that follows only what the pool tells its users. */
class Users {
  readonly pool: PermitPool
  readonly tenants = [{}, {}, {}] as const
  readonly waiting = new Set<PoolPermit>()
  readonly held = new Set<PoolPermit>()
  readonly #all: Array<PoolPermit> = []
  readonly #random: SeededRandom
  /** Runs before a grant is recorded. */
  onGrant: (permit: PoolPermit) => void = constVoid

  constructor({ seed, size }: { readonly seed: number; readonly size: number }) {
    this.pool = new PermitPool({ min: 1, initial: size, max: 100, fastFraction: 0.2 }, () => 0)
    this.#random = new SeededRandom(seed)
  }

  get used(): number {
    return [...this.held].reduce((sum, { isProbe, weight }) => isProbe ? sum : sum + weight, 0)
  }

  pick<A>(items: ReadonlyArray<A>): A {
    return items[Math.floor(this.#random.next() * items.length)]!
  }

  request(tenant: object = this.tenants[0], workClass: SharedClass = "call", weight = 1): PoolPermit {
    const permit = this.pool.request(tenant, workClass, weight, () => {
      assert(this.waiting.delete(permit), "only a waiter is granted, and only once")
      this.#hold(permit)
    })
    this.#all.push(permit)
    if (permit.status === "held") this.#hold(permit)
    else this.waiting.add(permit)
    return permit
  }

  release(permit: PoolPermit): void {
    this.held.delete(permit)
    this.waiting.delete(permit)
    this.pool.release(permit)
  }

  /** Makes random requests, overdrafts, probes, withdrawals and releases, some of them twice. */
  run(tenantCount: number, afterStep: () => void = constVoid): void {
    for (let step = 0; step < 120; step++) {
      const tenant = this.pick(this.tenants.slice(0, tenantCount))
      const [workClass, weight] = [this.pick(SHARED_CLASSES), this.pick([0, 0.25, 1, 1])]
      const roll = this.#random.next()
      if (roll < 0.55 || this.#all.length === 0) this.request(tenant, workClass, weight)
      else if (roll < 0.6) this.held.add(this.pool.overdraw(tenant, workClass, weight))
      else if (roll < 0.65) this.pool.grantProbe(workClass)
      else this.release(this.pick(roll < 0.85 && this.held.size > 0 ? [...this.held] : this.#all))
      afterStep()
    }
  }

  /** Releases permits until none is held, including those that are granted meanwhile. */
  drain(): void {
    for (const permit of this.held) this.release(permit)
  }

  #hold(permit: PoolPermit): void {
    this.onGrant(permit)
    this.held.add(permit)
  }
}

it.prop(
  "a pool grants the requests of one tenant below its limit, and in the order of their class",
  inputs,
  (input) => {
    const users = new Users(input)
    let before: Array<PoolPermit> = []
    users.onGrant = (permit) => {
      const line = before.filter((other) => other.workClass === permit.workClass)
      if (permit.isProbe) return assert(line.at(-1) === permit, "a probe is the newest waiter")
      assert(users.used < input.size, "the limit has room")
      assert(
        !Array.takeWhile(line, (other) => other !== permit).some((other) => users.waiting.has(other)),
        "it is next"
      )
    }
    users.run(1, () => before = [...users.waiting])
  }
)

it.prop("no request waits while a pool has room", inputs, (input) => {
  const users = new Users(input)
  users.run(3, () => {
    assert(users.pool.hasWaiters === (users.waiting.size > 0), "the pool knows its waiters")
    assert(users.waiting.size === 0 || users.used >= input.size, "the limit is used up")
  })
})

it.prop("a pool serves every waiter, and neither loses nor gains a permit", inputs, (input) => {
  const users = new Users(input)
  users.run(3)
  users.drain()
  assert.isEmpty(users.waiting)
  Array.makeBy(20, () => users.request())
  assert.strictEqual(users.held.size, input.size)
})

it.prop("a tenant gets and keeps half of a pool whose permits another tenant never releases", inputs, (input) => {
  const users = new Users(input)
  users.run(3)
  users.drain()
  Array.makeBy(20, () => users.request())
  const permits = Array.makeBy(20, () => users.request(users.tenants[1]))
  for (const permit of permits.slice(0, 10)) {
    assert.strictEqual(users.held.size - input.size, Math.floor(input.size / 2))
    assert.isTrue(users.held.has(permit))
    users.release(permit)
  }
})

it.prop("a pool divides its permits among the waiting classes by their shares", inputs, (input) => {
  const users = new Users(input)
  const other = users.pick(["background", "retry", "delivery"] as const)
  Array.makeBy(120, (index) => users.request(users.tenants[0], index < 60 ? other : "call"))
  const granted: Array<SharedClass> = []
  users.onGrant = ({ workClass }) => granted.push(workClass)
  users.drain()
  const rounds = granted.slice(0, 5 * (SHARES.call + SHARES[other]))
  assert.approximately(rounds.filter((workClass) => workClass === other).length, 5 * SHARES[other], 1)
})

it.prop("a pool grows with fast work, and learns nothing from a probe", inputs, (input) => {
  const users = new Users(input)
  const permits = Array.makeBy(50, () => users.request())
  users.pool.grantProbe("call")
  users.pool.adapt(permits.at(-1)!, 100)
  for (const permit of permits.slice(0, input.size)) {
    users.pool.adapt(permit, 0)
    users.release(permit)
  }
  assert.strictEqual(users.used, 2 * input.size)
})

it("a pool grants a long line of work that ends at once without overflowing the stack", () => {
  const users = new Users({ seed: 1, size: 1 })
  const [first] = Array.makeBy(20_000, () => users.request())
  users.onGrant = (permit) => users.pool.release(permit)
  users.release(first)
  assert.strictEqual(users.waiting.size, 0)
})
