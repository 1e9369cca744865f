/**
 * The state of a run on which all its parts build: its history, its event loop, and how far its function has got. `Run`
 * (`runState.ts`) adds those parts, such as the tasks and the finalizers. They import this class and not `Run`, which
 * imports them. A part that needs another gets it as an argument, so the imports show which part depends on which.
 *
 * Owner: the job handler (`workflows/worker/worker.ts`) while the run has a lease, and the engine's cache while it is suspended.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Scheduler from "effect/Scheduler"
import type * as Workflow from "effect/workflow/Workflow"
import { unreported } from "../../base/runtime/draws.ts"
import { sleepUntil } from "../../base/time/clock.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { storeTimeMillis } from "../../store/transaction/time/storeTime.ts"
import { EventLoop } from "../replay/eventLoop.ts"
import type { Mark } from "../replay/marks.ts"
import * as Layout from "../storage/layout.ts"
import { FiberTree } from "./fiberTree.ts"
import type { FunctionContext } from "./functionContext.ts"
import type { History } from "./history.ts"
import type { Lease } from "./lease.ts"
import { Rules } from "./rules.ts"
import { Stops } from "./stops.ts"

/** What the parts of a run need of its worker. */
export interface CoreOwner {
  readonly tenant: TenantRuntime
  readonly workflow: Workflow.Any
  /** Says that what tools show of a run's activities may be out of date. */
  readonly requestReport: () => void
}

export abstract class RunCore {
  abstract readonly owner: CoreOwner
  abstract readonly services: FunctionContext
  readonly address: Layout.Address
  readonly history: History
  readonly loop: EventLoop
  readonly tree = new FiberTree()
  readonly rules: Rules
  readonly stops: Stops
  /** The payload and the results that the function has received, if their schemas have redacted fields. */
  readonly valuesWithSecrets: Array<unknown> = []
  /**
   * Set by the driver whenever it begins to advance the run. A cached run gets a new lease, and a read-only run none.
   */
  lease!: Lease
  /**
   * Set by `runFunction` when the function ends, before the workflow's finalizers. An interrupt can still replace it.
   */
  functionExit: Exit.Exit<unknown, unknown> | undefined
  /** The execution's result. Set by `startFunction` once the compensations and finalizers have ended too. */
  exit: Exit.Exit<unknown, unknown> | undefined
  /**
   * Makes the job due if a fiber continues during a suspension, as when a shared latch opens. Set by `commitSuspension`
   * when it keeps the suspended run in the engine's cache. Cleared by its first call, and when the run leaves it.
   */
  onWake: (() => void) | undefined
  /**
   * `true` while `onChange` need not wake the driver, because the driver is busy or has already been woken.
   * `sleepUntil` clears it, and so does the driver when it returns `Idle`. `onChange` and each of the driver's
   * iterations set it.
   */
  isChanged = true
  readonly changed = Latch.makeUnsafe(false)
  protected readonly clock: Clock.Clock
  protected readonly dispatcher: Scheduler.SchedulerDispatcher

  constructor(address: Layout.Address, history: History, context: Context.Context<never>) {
    this.address = address
    this.history = history
    this.clock = Context.get(context, Clock.Clock)
    this.dispatcher = Context.get(context, Scheduler.Scheduler).makeDispatcher()
    const { startedAt } = history.payload ?? {}
    // If the first run began in the starting transaction, the payload's `startedAt` replaces the mark of the start.
    const start: ReadonlyArray<Mark> = startedAt === undefined ? [] : [[`${Layout.START}0`, startedAt]]
    this.loop = new EventLoop([...start, ...history.marks.splice(0)], this.onChange, this.dispatcher)
    this.rules = new Rules(history, this.loop)
    this.stops = new Stops(this.loop)
  }

  /**
   * Tells the execution from others with the same id, and seeds its random numbers and idempotency keys (`salt.ts`). A
   * child has its parent's salt, so it gets the same one if it starts again after a restore of the store.
   */
  get salt(): string {
    return this.history.payload?.salt ?? ""
  }

  /** The real time. The function sees `loop.timeMillis` instead, the time of its latest event. */
  get now(): number {
    // The application's own `Clock` may call `Date.now()`, and that is no mistake of the function.
    return unreported(() => storeTimeMillis(this.owner.tenant.backend, this.clock))
  }

  /** Whether the function has ended or has been interrupted, so that only finalizers run. */
  get isEndedOrInterrupted(): boolean {
    return !this.loop.waits.has(Layout.INTERRUPT)
  }

  /** Wakes the driver. It may be called inside Effect's runtime. */
  readonly onChange = (): void => {
    if (this.isChanged) return
    this.isChanged = true
    this.dispatcher.scheduleTask(() => {
      this.changed.openUnsafe()
      // The driver may have seen the change, and suspended the run, before this callback. A wake would then find nothing to do.
      if (this.isChanged) this.onWake?.()
    }, 0)
  }

  /** Sleeps until a fiber continues, and at most until `at`. */
  sleepUntil(at: number): Effect.Effect<void> {
    this.isChanged = false
    this.changed.closeUnsafe()
    return at === Infinity ? this.changed.await : Effect.raceFirst(this.changed.await, sleepUntil(at))
  }
}
