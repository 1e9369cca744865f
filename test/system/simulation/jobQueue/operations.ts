/** Draws the definitions of a job type, and the operations of its producers, operators and workers. */
import { Clock, Effect, Option, type Random, Schedule, Schema } from "effect"
import { Jobs, Tenant, type Transaction } from "effect-dgen"
import type { Rate } from "../../../../src/internal/jobs/definition/model.ts"
import type { LimitChanges } from "../../../../src/internal/jobs/storage/limits.ts"
import { type Definition, type Limits, UNDECODABLE } from "./model.ts"

const { transact } = Tenant

export const TYPE = "work"
export const LEASE_MILLIS = 2_000

/** The longest window of a rate, and the longest pause of a key. */
export const MAX_WINDOW_MILLIS = 6_000

const Data = Schema.Struct({ millis: Schema.Int, ending: Schema.Literals(["return", "fail", "finish", "throttle"]) })

type Data = typeof Data.Type
type Work = Jobs.JobType<Data>

const toRateLimit = (rate: Rate | undefined) => rate && { limit: rate.limit, window: rate.windowMillis }

export const makeWork = ({ perKey, type }: Definition): Work =>
  Jobs.make(TYPE, {
    data: Data,
    leaseTimeout: LEASE_MILLIS,
    retry: Schedule.spaced(700),
    maxAttempts: 3,
    undecodableGrace: "4 seconds",
    maxRunning: type.maxRunning,
    rateLimit: toRateLimit(type.rateLimit),
    maxRunningPerConcurrencyKey: perKey.maxRunning,
    rateLimitPerConcurrencyKey: toRateLimit(perKey.rateLimit)
  })

const OtherVersion = Jobs.make(TYPE, { data: Schema.String })

export class Generator {
  /** The number of concurrency keys. A claim sees all of a few, and only a part of many. */
  readonly keyCount: number
  readonly #random: Random.Random
  readonly #priorities: ReadonlyArray<number>
  readonly #ids: Array<string> = ["missing"]

  constructor(random: Random.Random) {
    this.#random = random
    this.keyCount = this.pick([1, 3, 8, 30])
    this.#priorities = this.pick([[0], [0, 0, 1], [-1, 0, 5]])
  }

  below(count: number): number {
    return Math.floor(this.#random.nextDoubleUnsafe() * count)
  }

  pick<const A>(choices: ReadonlyArray<A>): A {
    return choices[this.below(choices.length)]!
  }

  definition(): Definition {
    return { type: this.pick([{}, {}, this.#limits(4)]), perKey: this.#limits(1) }
  }

  #limits(scale: number): Limits {
    const rateLimit = { limit: scale * (1 + this.below(4)), windowMillis: this.pick([1_500, MAX_WINDOW_MILLIS]) }
    return {
      maxRunning: this.pick([undefined, scale, scale + 1, scale + 2]),
      rateLimit: this.pick([undefined, undefined, rateLimit])
    }
  }

  #key(): number | undefined {
    return this.below(6) === 0 ? undefined : this.below(this.keyCount)
  }

  /** Recent jobs are the likeliest to be pending or running. */
  #id(): string {
    return this.pick(this.#ids.slice(-15))
  }

  #newId(prefix: string): string {
    this.#ids.push(`${prefix} ${this.#ids.length}`)
    return this.#ids.at(-1)!
  }

  #data(): Data {
    const ending = this.pick(["return", "return", "return", "return", "finish", "fail", "throttle"])
    return { millis: this.pick([0, 20, 300, 1_000, 3_000]), ending }
  }

  #place() {
    return { concurrencyKey: this.#key(), priority: this.pick(this.#priorities) }
  }

  #add(work: Work, options?: Jobs.AddOptions) {
    const delay = this.pick([undefined, undefined, undefined, 500, 500, this.below(6_000)])
    return work.add(this.#newId("job"), this.#data(), { ...this.#place(), delay, ...options })
  }

  #changeLimits(scale: number): LimitChanges {
    const { maxRunning, rateLimit } = this.#limits(scale)
    return {
      maxRunning: this.pick([maxRunning, maxRunning, Infinity, null, null]),
      rateLimit: this.pick([toRateLimit(rateLimit), null])
    }
  }

  /** Returns a transaction effect, which may well fail because its job does not exist. */
  #change(work: Work, now: number): Effect.Effect<unknown, unknown, Transaction.Transaction> {
    const scheduledAt = this.pick([undefined, now - 1_000, now + this.below(4_000)])
    const concurrencyKey = this.below(this.keyCount)
    const addSeveral = (options?: Jobs.AddOptions) =>
      Effect.all(Array.from({ length: 2 + this.below(8) }, () => this.#add(work, options)))
    return this.pick<() => Effect.Effect<unknown, unknown, Transaction.Transaction>>([
      () => this.#add(work),
      () => addSeveral(),
      () => addSeveral({ concurrencyKey }),
      () => this.#add(work, { dependsOn: { job: work, id: this.#id() }, onParentFailure: this.pick(["fail", "run"]) }),
      () => work.add(this.#id(), this.#data(), { scheduledAt, ifExists: this.pick(["resubmit", "ignore"]) }),
      () => OtherVersion.add(this.#newId(UNDECODABLE), "text", this.#place()),
      () => work.remove(this.#id()),
      () => work.resubmit(this.#id(), { scheduledAt }),
      () => work.move(this.#id(), this.#place()),
      () => work.requeue(this.#id()),
      () => work.setLimits(this.pick([this.#changeLimits(4), { maxRunning: null, rateLimit: null }])),
      () => work.setLimits({ concurrencyKey, ...this.#changeLimits(1) }),
      () => work.setLimits({ concurrencyKey, pausedUntil: this.pick([null, now + this.below(MAX_WINDOW_MILLIS)]) })
    ])()
  }

  /** Runs one operation of a producer or an operator. */
  operate(work: Work): Effect.Effect<void, never, Tenant.Tenant> {
    const some = () => {
      const digit = `${this.below(10)}`
      return ({ id }: Jobs.ListedJob<Data>) => String(id).endsWith(digit)
    }
    const change = (count: number) =>
      Effect.flatMap(
        Clock.currentTimeMillis,
        (now) => transact(Effect.all(Array.from({ length: count }, () => Effect.ignore(this.#change(work, now)))))
      )
    const rare = this.pick<Effect.Effect<unknown, unknown, Tenant.Tenant>>([
      work.removeAll({ where: some() }),
      work.removeAll({ state: this.pick(["pending", "running"]) }),
      work.requeueAll(),
      work.requeueAll({ state: "finished", where: some() }),
      Effect.all([transact(work.pause), Effect.sleep(this.below(1_500)), transact(work.resume)])
    ])
    return Effect.ignore(this.below(8) === 0 ? rare : change(this.pick([1, 1, 1, 3])))
  }

  /** Claims a job without a worker, and ends its run in any way, or lets its lease expire. */
  accept(work: Work): Effect.Effect<void, never, Tenant.Tenant> {
    return Effect.ignore(Effect.gen({ self: this }, function*() {
      const accepted = yield* work.accept({ timeout: 1_000 })
      if (Option.isNone(accepted)) return
      const job = accepted.value
      yield* Effect.delay(transact(work.update(job)), this.below(500))
      const end = this.pick<Effect.Effect<unknown, unknown, Transaction.Transaction>>([
        work.finish(job),
        work.finish(job),
        Effect.andThen(work.resubmitJob(job), work.finish(job)),
        work.fail(job, "failed"),
        work.release(job),
        work.release(job),
        Effect.void
      ])
      yield* Effect.delay(transact(end), this.below(500))
    }))
  }

  /** The handler of a worker. */
  handle(work: Work, job: Jobs.Job<Data>): Effect.Effect<void, unknown, Tenant.Tenant> {
    return Effect.gen({ self: this }, function*() {
      const { ending, millis } = job.data
      yield* Effect.sleep(millis)
      if (ending === "fail") return yield* Effect.fail("failed")
      if (ending === "finish") yield* Effect.andThen(transact(work.update(job, job.data)), transact(work.finish(job)))
      if (ending !== "throttle") return
      const pausedUntil = (yield* Clock.currentTimeMillis) + 1_000
      yield* transact(work.setLimits({ concurrencyKey: this.below(this.keyCount), pausedUntil }))
    })
  }
}
