/** Ends a trip in each way and in each phase, while its process is deployed or crashes at each of its commits. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Logger, Schedule, Schema } from "effect"
import { Backend, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { itVirtual } from "../support/itVirtual.ts"
import { byTier } from "../support/tier.ts"
import { withLocalDigest } from "../support/virtualTime.ts"
import { aroundCommits, awaitGate, concurrently, Flow, refuse } from "./observe.ts"
import { makeProvider, type Provider } from "./provider.ts"
import { type Body, startProcess, step } from "./support.ts"

const retry = Schedule.upTo(Schedule.spaced("2 seconds"), { times: 3 })

const TIMEOUT_MILLIS = 500

type Saga = (provider: Provider, name: string, send: (key: string) => Effect.Effect<string>) => Body

const compensable: Saga = ({ cancel, find }, name, send) =>
  DgenWorkflow.compensable({
    name,
    success: Schema.String,
    send,
    find,
    compensate: cancel,
    retry,
    timeout: TIMEOUT_MILLIS,
    settleTime: 300
  }).pipe(Effect.mapError(String))

const withCompensation: Saga = ({ cancel }, name, send) => {
  const execute = Effect.flatMap(DgenWorkflow.idempotencyKey(name), send).pipe(
    Effect.timeoutOrElse({ duration: TIMEOUT_MILLIS, orElse: () => Effect.fail("timed out") })
  )
  const book = Activity.make({ name, success: Schema.String, error: Schema.String, execute })
  return Flow.withCompensation(Activity.retry(book, { schedule: retry }), (receipt) =>
    Activity.make({
      name: `cancel ${name}`,
      execute: Effect.asVoid(
        Effect.flatMap(DgenWorkflow.idempotencyKey(`cancel ${name}`), (key) => cancel(receipt, key))
      )
    }))
}

/** The answer to the first attempt never arrives. */
const loseFirstAnswer = (answer: string) =>
  Activity.CurrentAttempt.use((attempt) => attempt === 1 ? Effect.never : Effect.succeed(answer))

const bookTrip = (saga: Saga, provider: Provider): Body =>
  Effect.gen(function*() {
    const book = (name: string, millis: number) => saga(provider, name, (key) => provider.book(name, key, millis))
    yield* concurrently(book("car", 40), book("hotel", 100))
    yield* saga(provider, "payment", (key) => Effect.flatMap(provider.book("payment", key, 40), loseFirstAnswer))
    return yield* awaitGate
  })

/** When each phase of an undisturbed trip is under way, in milliseconds since its start. */
const PHASES = {
  "its requests are on their way": 20,
  "the hotel's answer is on its way": 150,
  "its payment is on its way": 220,
  "its payment waits for a retry": 1_500,
  "everything is booked": 4_000
}

type Phase = keyof typeof PHASES

interface Ending {
  readonly name: string
  /** The only phase that the gate tries. */
  readonly phase: Phase
  /** Ends the trip from within its function. Without it, the test interrupts the execution. */
  readonly inside?: (trip: Body, millis: number) => Body
  readonly unsafe?: boolean
}

const soldOut = (millis: number) => step([], "flight", Effect.delay(Effect.fail("sold out"), millis))

const ENDINGS: ReadonlyArray<Ending> = [
  {
    name: "a failing sibling",
    phase: "the hotel's answer is on its way",
    inside: (trip, millis) => concurrently(trip, soldOut(millis))
  },
  {
    name: "a deadline",
    phase: "its payment is on its way",
    inside: (trip, duration) => Effect.timeoutOrElse(trip, { duration, orElse: () => Effect.fail("too late") })
  },
  { name: "a cancellation", phase: "its payment waits for a retry" },
  { name: "an unsafe interrupt", phase: "its requests are on their way", unsafe: true }
]

/** The process is stopped `millis` after a commit, which abandons its requests. A crash also refuses its further commits. */
const FAULTS = [
  { name: "a deploy after", millis: 10, isCrash: false },
  { name: "a crash in", millis: 0, isCrash: true },
  ...byTier({ quick: [], full: [{ name: "a crash after", millis: 10, isCrash: true }] })
]

const Engine = DgenWorkflow.layer().pipe(
  Layer.provideMerge(Tenant.layer(["trips"])),
  Layer.provideMerge(MemoryBackend.layer),
  Layer.provideMerge(Logger.layer([]))
)

const OPTIONS = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

/** Runs one trip. `isFaulted` is false if it has ended with fewer than `commits` commits. */
const runTrip = Effect.fnUntraced(
  function*(
    saga: Saga,
    { inside, unsafe }: Ending,
    phase: Phase,
    fault: (typeof FAULTS)[number],
    commits: number
  ) {
    const provider = yield* makeProvider
    const trip = bookTrip(saga, provider)
    const worker = Flow.toLayer(() => inside?.(trip, PHASES[phase]) ?? trip)
    const reached = Latch.makeUnsafe()
    let [commitsLeft, isDown] = [Infinity, false]
    const backend = yield* aroundCommits((commit) => {
      if (--commitsLeft === 0) {
        isDown = fault.millis === 0
        reached.openUnsafe()
      }
      return isDown ? refuse : commit
    })
    const first = yield* Effect.provideService(startProcess(worker, OPTIONS), Backend.Backend, backend)
    commitsLeft = commits
    yield* Effect.forkScoped(Effect.gen(function*() {
      yield* Effect.andThen(reached.await, Effect.sleep(fault.millis))
      isDown = fault.isCrash
      yield* Effect.andThen(first.stop, startProcess(worker, OPTIONS))
    }))
    const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(Flow, { n: 1 }))
    const result = yield* Effect.forkChild(Flow.execute({ n: 1 }))
    const interrupt = Tenant.transact(DgenWorkflow.interruptTx(Flow, executionId, { unsafe }))
    if (inside === undefined) yield* Effect.delay(interrupt, PHASES[phase])
    const exit = yield* Fiber.await(result)
    assert.isTrue(Exit.isFailure(exit) && !Exit.hasDies(exit), String(exit))
    const isFaulted = reached.isOpen()
    // Abandoned requests have arrived by then.
    yield* Effect.sleep(300)
    const isClean = provider.active.size === 0 && new Set(provider.log).size === provider.log.length
    return { isFaulted, isClean, log: provider.log }
  },
  Effect.scoped,
  Effect.provide(Engine),
  withLocalDigest
)

/** Returns the trips that have left a booking, or have booked or cancelled one twice. */
const sweep = Effect.fnUntraced(function*(saga: Saga, ending: Ending, phase: Phase, maxFound = Infinity) {
  const found: Array<string> = []
  for (const fault of FAULTS) {
    for (let commits = 1; found.length < maxFound; commits++) {
      const { isClean, isFaulted, log } = yield* runTrip(saga, ending, phase, fault, commits)
      // A trip that is cancelled before its first run books nothing.
      if (!isFaulted) assert.isNotEmpty(log)
      if (!isClean) found.push(`${fault.name} commit ${commits}: ${log}`)
      if (!isFaulted) break
    }
  }
  return found
})

for (const ending of ENDINGS) {
  for (const phase of byTier({ quick: [ending.phase], full: Object.keys(PHASES) as Array<Phase> })) {
    itVirtual(
      `a deploy or a crash at any commit leaves nothing booked, if ${ending.name} ends a trip while ${phase}`,
      () => Effect.map(sweep(compensable, ending, phase), (found) => assert.deepStrictEqual(found, [])),
      "60 minutes"
    )
  }

  itVirtual(
    `the same sweep finds a booking that withCompensation leaves after ${ending.name}`,
    () => Effect.map(sweep(withCompensation, ending, ending.phase, 1), (found) => assert.lengthOf(found, 1)),
    "60 minutes"
  )
}
