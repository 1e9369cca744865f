/**
 * Several processes on one store, in one test, with time and failures from a seed.
 *
 * `run` makes a world: a store in memory, and a clock that moves on by itself when everybody waits. Its processes run
 * programs that need a `Backend`, as real ones do: servers, clients, jobs. They fail where the seed says: commits
 * conflict, or lose their answers, watches are lost, the store goes away for a while, processes stand still or die
 * between any two steps, and their clocks differ. One seed gives one history, on any machine, in milliseconds for what
 * would take minutes.
 *
 * What you owe: programs must take time, random numbers and services from Effect. What waits for the real world (timers
 * of your own, files, sockets) makes the simulation stand still, and it fails with `SimulationStuck`.
 *
 * @since 0.1.0
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import * as Logger from "effect/Logger"
import * as Random from "effect/Random"
import * as Scheduler from "effect/Scheduler"
import * as Schema from "effect/Schema"
import type * as Scope from "effect/Scope"
import { Backend } from "../Backend.ts"
import { make as makeBackend, makeStore } from "../internal/backend/embedded/memory.ts"
import { formatThrownMessage } from "../internal/diagnostics/formatError.ts"
import { type Faults as StoreFaults, withFaults } from "../internal/simulation/faults.ts"
import { SeededRandom } from "../internal/simulation/random.ts"
import { ProcessRuntime, VirtualTime } from "../internal/simulation/virtualTime.ts"

/**
 * How often things go wrong, as probabilities from 0 to 1, of a step of a process unless it says otherwise.
 *
 * @since 0.1.0
 * @category models
 */
export interface Faults extends StoreFaults {
  /** A process dies: its fibers stop where they are, and no finalizer runs. */
  readonly death?: number | undefined
  /** A process stands still for up to a minute, and then goes on as if nothing had happened. */
  readonly pause?: number | undefined
  /** By how many milliseconds clocks of processes may differ from the store's, at the most. */
  readonly clockSkewMillis?: number | undefined
}

/**
 * Faults of all kinds, as often as a test of some hundred messages can bear.
 *
 * @since 0.1.0
 * @category models
 */
export const allFaults: Faults = {
  conflict: 0.03,
  commitUnknown: 0.04,
  tooOld: 0.01,
  unavailable: 0.003,
  slowCommit: 0.03,
  slowRead: 0.01,
  lostWatch: 0.1,
  spuriousWatch: 0.1,
  death: 0.001,
  pause: 0.001,
  clockSkewMillis: 2_000
}

const MAX_PAUSE_MILLIS = 60_000

/** A process that died comes back after at most so long. */
const MAX_RESTART_MILLIS = 5_000

/** More turns than any test of a few thousand messages needs: what goes on for longer goes on for ever. */
const MAX_ROUNDS = 5_000_000

/** How often the machine gets a turn of its own, so that a test runner stays alive. */
const ROUNDS_PER_YIELD = 256

/**
 * Nothing happens any more, and the program has not ended; or it does not end.
 *
 * @since 0.1.0
 * @category errors
 */
export class SimulationStuck extends Schema.TaggedError<SimulationStuck>("effect-dgen/testing/SimulationStuck")(
  "SimulationStuck",
  { seed: Schema.Number, problem: Schema.String }
) {
  override get message(): string {
    return `simulation with seed ${this.seed}: ${this.problem}`
  }
}

/**
 * A process of a simulation.
 *
 * @since 0.1.0
 * @category models
 */
export interface Process {
  readonly name: string
  /** Ends it here and now, and for good: its fibers stop where they are, and no finalizer runs. */
  readonly kill: Effect.Effect<void>
  /** Lets it stand still for a while. */
  readonly pause: (millis: number) => Effect.Effect<void>
  /** How its program ended; of one that dies and comes back, how its last life ended. */
  readonly exit: Effect.Effect<Exit.Exit<unknown, unknown>>
}

/**
 * A simulated world.
 *
 * @since 0.1.0
 * @category models
 */
export interface World {
  readonly seed: number
  /**
   * Starts a process that runs a program. With `restart`, one that dies by a fault comes back with a new life of the
   * program a little later. Its clock and its random numbers are its own.
   */
  readonly spawn: <A, E>(
    name: string,
    program: Effect.Effect<A, E, Backend | Scope.Scope>,
    options?: { readonly restart?: boolean | undefined }
  ) => Effect.Effect<Process>
  /** From now on nothing fails any more, nobody dies, and who stands still goes on. */
  readonly stopFaults: Effect.Effect<void>
  /** Adds a line to the history. */
  readonly record: (line: string) => Effect.Effect<void>
  /** The history so far: what processes recorded, and what befell them. */
  readonly history: Effect.Effect<ReadonlyArray<string>>
}

/**
 * What a simulation came to.
 *
 * @since 0.1.0
 * @category models
 */
export interface Result<A> {
  readonly value: A
  readonly history: ReadonlyArray<string>
  readonly simulatedMillis: number
}

/** The state of a world. */
class SimulationState {
  readonly time = new VirtualTime()
  readonly store = makeStore()
  readonly lines: Array<string> = []
  readonly random: SeededRandom
  readonly seed: number
  readonly runtimes: Array<ProcessRuntime> = []
  readonly context: Context.Context<never>
  readonly startMillis: number
  faults: Faults
  streams = 0

  constructor(seed: number, faults: Faults, context: Context.Context<never>) {
    this.seed = seed
    this.random = new SeededRandom(seed)
    this.faults = faults
    this.context = context
    this.startMillis = this.time.nowMillis
  }

  record(line: string): void {
    this.lines.push(`${(this.time.nowMillis - this.startMillis).toFixed(3).padStart(12)} ${line}`)
  }

  /** What a process runs in: its own clock, scheduler and random numbers, and nothing of the real world's. */
  makeContext(runtime: ProcessRuntime, random: SeededRandom): Context.Context<never> {
    return this.context.pipe(
      Context.add(Clock.Clock, runtime.clock),
      Context.add(Scheduler.Scheduler, runtime.scheduler),
      Context.add(Random.Random, {
        nextDoubleUnsafe: () => random.next(),
        nextIntUnsafe: () => random.between(Number.MIN_SAFE_INTEGER, Number.MAX_SAFE_INTEGER)
      })
    ) as Context.Context<never>
  }

  /** Runs what goes on whoever dies. */
  detach(effect: Effect.Effect<void>): void {
    const runtime = new ProcessRuntime(this.time, 0)
    Effect.runForkWith(this.makeContext(runtime, this.random))(effect)
  }
}

/** One life of a process. */
const runIncarnation = <A, E>(
  world: SimulationState,
  name: string,
  program: Effect.Effect<A, E, Backend | Scope.Scope>,
  onExit: (exit: Exit.Exit<A, E>) => void,
  onCrash: () => void
): ProcessRuntime => {
  const stream = ++world.streams
  const random = new SeededRandom(world.seed, stream)
  const skew = world.faults.clockSkewMillis ?? 0
  const runtime = new ProcessRuntime(world.time, skew === 0 ? 0 : random.between(-skew, skew))
  world.runtimes.push(runtime)
  const step = (stepName: string): Effect.Effect<void> =>
    Effect.suspend(() => {
      if (runtime.state === "dead") return Effect.never
      if (runtime.state === "paused") return Effect.callback<void>((resume) => runtime.dispatch(() => resume(Effect.void)))
      if (random.chance(world.faults.death)) {
        world.record(`${name} dies at ${stepName}`)
        runtime.kill()
        onCrash()
        return Effect.never
      }
      if (!random.chance(world.faults.pause)) return Effect.void
      const millis = random.between(1, MAX_PAUSE_MILLIS)
      world.record(`${name} stands still for ${millis} ms at ${stepName}`)
      return Effect.callback<void>((resume) => {
        runtime.pause()
        runtime.dispatch(() => resume(Effect.void))
        world.time.setTimer(millis, () => runtime.resume())
      })
    })
  const backend = Effect.map(makeBackend(world.store), (instance) =>
    withFaults(instance, {
      random,
      // read anew at each step: a world can be calmed
      get faults() {
        return world.faults
      },
      nowMillis: () => world.time.nowMillis,
      clock: runtime.clock,
      step,
      detach: (effect) => world.detach(effect),
      callback: (run) => runtime.dispatch(run)
    }, random.bytes(16)))
  const run = Effect.scoped(
    Effect.flatMap(backend, (instance) => Effect.provideService(program, Backend, instance))
  )
  const fiber: Fiber.Fiber<A, E> = Effect.runForkWith(world.makeContext(runtime, random))(run)
  fiber.addObserver((exit) => {
    if (runtime.state === "dead") return
    world.record(`${name} ends: ${Exit.isSuccess(exit) ? "well" : formatThrownMessage(Cause.squash(exit.cause))}`)
    onExit(exit)
  })
  return runtime
}

const spawn = <A, E>(
  world: SimulationState,
  name: string,
  program: Effect.Effect<A, E, Backend | Scope.Scope>,
  restart: boolean
): Process => {
  let exit: Exit.Exit<A, E> | undefined
  const waiting: Array<() => void> = []
  const end = (ended: Exit.Exit<A, E>) => {
    exit = ended
    for (const notify of waiting.splice(0)) notify()
  }
  let incarnations = 0
  const start = (): ProcessRuntime => {
    world.record(`${name} begins${incarnations++ === 0 ? "" : " again"}`)
    return runIncarnation(world, name, program, end, () => {
      if (!restart) return end(Exit.die("the process died"))
      world.time.setTimer(world.random.between(1, MAX_RESTART_MILLIS), () => {
        runtime = start()
      })
    })
  }
  let runtime = start()
  return {
    name,
    kill: Effect.sync(() => {
      world.record(`${name} is killed`)
      runtime.kill()
      end(Exit.die("the process was killed"))
    }),
    pause: (millis) =>
      Effect.sync(() => {
        const paused = runtime
        paused.pause()
        world.time.setTimer(millis, () => paused.resume())
      }),
    exit: Effect.callback((resume) => {
      if (exit !== undefined) resume(Effect.succeed(exit))
      else waiting.push(() => resume(Effect.succeed(exit!)))
    })
  }
}

/**
 * Runs a simulation: the program gets the world, and starts processes in it. It runs beside them and never fails itself;
 * the `Backend` that it may use itself is one without faults. Fails with what the program fails with, or with
 * `SimulationStuck`.
 *
 * @since 0.1.0
 * @category running
 */
export const run = <A, E>(
  options: { readonly seed: number; readonly faults?: Faults | undefined },
  program: (world: World) => Effect.Effect<A, E, Backend | Scope.Scope>
): Effect.Effect<Result<A>, E | SimulationStuck> =>
  Effect.contextWith((outer: Context.Context<never>) => {
    const loggers = Context.get(outer, Logger.CurrentLoggers)
    const context = Context.make(Logger.CurrentLoggers, loggers) as unknown as Context.Context<never>
    const state = new SimulationState(options.seed, options.faults ?? {}, context)
    const runtime = new ProcessRuntime(state.time, 0)
    const world: World = {
      seed: options.seed,
      spawn: (name, body, spawnOptions) => Effect.sync(() => spawn(state, name, body, spawnOptions?.restart ?? false)),
      stopFaults: Effect.sync(() => {
        state.record("the world is calm")
        state.faults = {}
        for (const processRuntime of state.runtimes) processRuntime.resume()
      }),
      record: (line) => Effect.sync(() => state.record(line)),
      history: Effect.sync(() => [...state.lines])
    }
    const main = Effect.scoped(
      Effect.flatMap(makeBackend(state.store), (backend) => Effect.provideService(program(world), Backend, backend))
    )
    return drive(state, Effect.runForkWith(state.makeContext(runtime, state.random))(main))
  })

/** Gives out turns until the main program has ended. */
const drive = <A, E>(
  world: SimulationState,
  fiber: Fiber.Fiber<A, E>
): Effect.Effect<Result<A>, E | SimulationStuck> =>
  Effect.callback<Result<A>, E | SimulationStuck>((resume) => {
    let rounds = 0
    let isFinished = false
    const finish = (effect: Effect.Effect<Result<A>, E | SimulationStuck>) => {
      if (isFinished) return
      isFinished = true
      for (const runtime of world.runtimes) runtime.kill()
      resume(effect)
    }
    const stuck = (problem: string) => finish(Effect.fail(new SimulationStuck({ seed: world.seed, problem })))
    const runRound = (): void => {
      if (isFinished) return
      const exit = fiber.pollUnsafe()
      if (exit !== undefined) {
        const history = world.lines
        const simulatedMillis = world.time.nowMillis - world.startMillis
        return finish(
          Exit.isSuccess(exit)
            ? Effect.succeed({ value: exit.value, history, simulatedMillis })
            : Effect.failCause(exit.cause)
        )
      }
      if (!world.time.runRound()) return stuck("nothing happens any more, and the program has not ended")
      if (++rounds > MAX_ROUNDS) return stuck(`the program has not ended after ${MAX_ROUNDS} turns`)
      if (rounds % ROUNDS_PER_YIELD === 0) yieldToEventLoop(runRound)
      // microtasks of this round first, and what these leave to others
      else queueMicrotask(() => queueMicrotask(() => queueMicrotask(runRound)))
    }
    yieldToEventLoop(runRound)
    return Effect.sync(() => {
      isFinished = true
      for (const runtime of world.runtimes) runtime.kill()
    })
  })

const yieldToEventLoop = (run: () => void): void => void setImmediate(run)
