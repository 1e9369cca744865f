/** A server that books payments in each way in which a handler can answer, for the suites of `DgenWorkflow.call`. */
import { Cause, type Duration, Effect, Exit, Latch, Layer, Schema, Scope } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { until, untilTrue } from "../../support/until.ts"
import { detailOf, Flow } from "../observe.ts"
import type { Body } from "../support.ts"

const { transact } = Tenant

export class Declined extends Schema.TaggedError<Declined>()("Declined", {}) {}

const Payment = { payload: Schema.String, success: Schema.String, error: Declined }

/** `Pay` books at once, `Charge` from the lock, and `Hold` when `Release` finds that its caller still waits. */
export class Bank extends DgenServer.Service<Bank>()("Bank", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Struct({
    book: Schema.Array(Schema.String),
    line: Schema.Array(Schema.Struct({ ref: Schema.String, from: DgenServer.From }))
  }),
  messages: {
    Pay: DgenServer.call(Payment),
    Charge: DgenServer.call({ ...Payment, locks: true }),
    Hold: DgenServer.call(Payment),
    Quit: DgenServer.call(Payment),
    Release: DgenServer.call(),
    Close: DgenServer.cast()
  }
}) {}

export const MAIN = { tuid: ["main"] } as const
export const AT = ["Bank", ["main"]] as const

type State = DgenServer.State<typeof Bank>

const booked = (state: State, ref: string): State => ({ ...state, book: [...state.book, ref] })

/** What a test changes, as a deploy or a provider would. */
export const makeWorld = () => ({
  declined: new Set<string>(),
  /** How `Pay` goes wrong. */
  bug: undefined as "throws" | "impure" | undefined,
  /** The locked handler waits until this is open, and then throws if its answer `isLost`. */
  provider: Latch.makeUnsafe(true),
  isLost: false,
  /** The `id` of each run of the locked handler. */
  charges: [] as Array<string>,
  /** The names of the activities of `flaky` that fail. */
  broken: new Set<string>()
})

export type World = ReturnType<typeof makeWorld>

export const bankHost = (
  world: World,
  options: { readonly deadLetterThreshold?: number } = { deadLetterThreshold: 1 }
) =>
  Bank.layerHost(
    Bank.behaviour({
      init: Effect.succeed({ book: [], line: [] }),
      handlers: {
        Pay: (ref, state) => {
          if (world.bug === "throws") throw new Error("a bug")
          const reply = DgenServer.reply(`paid ${ref}`, booked(state, ref))
          if (world.bug === "impure") return Effect.promise(() => Promise.resolve(reply))
          return world.declined.has(ref) ? Effect.fail(new Declined()) : reply
        },
        Charge: (_, state) => DgenServer.lock(state),
        Hold: (ref, state, { from }) => DgenServer.noReply({ ...state, line: [...state.line, { ref, from }] }),
        Quit: () => DgenServer.noReply(DgenServer.terminate),
        Release: Effect.fnUntraced(function*(_, before) {
          let state = before
          for (const { from, ref } of before.line) {
            if (yield* Bank.replyTo(from, Exit.succeed(`held ${ref}`))) state = booked(state, ref)
          }
          return DgenServer.reply(undefined, { ...state, line: [] })
        }),
        Close: () => DgenServer.noReply(DgenServer.terminate)
      }
    }),
    { lockTimeout: "1 hour", ...options }
  ).pipe(Layer.provide(Bank.layerLocked({
    Charge: Effect.fnUntraced(function*(ref, state, { id }) {
      world.charges.push(id)
      yield* world.provider.await
      if (world.isLost) throw new Error("the provider's answer is lost")
      return world.declined.has(ref) ? yield* new Declined() : DgenServer.reply(`charged ${ref}`, booked(state, ref))
    })
  })))

/** Starts a process that has no workflow engine. Returns the effect that stops it. */
export const startHost = Effect.fnUntraced(function*<E>(host: Layer.Layer<never, E, Tenant.Tenant>) {
  const scope = yield* Scope.fork(yield* Effect.scope)
  const { path } = yield* Tenant.Tenant
  yield* Layer.buildWithScope(Layer.fresh(Layer.provide(host, Tenant.layer(path))), scope)
  return Scope.close(scope, Exit.void)
})

/** Starts a host of the bank, and returns its world. */
export const startBank = (world = makeWorld()) => Effect.as(startHost(bankHost(world)), world)

export const describeError = (error: { readonly _tag: string }): string =>
  error instanceof DgenWorkflow.CallFailed ? `${error.reason}${error.mayHaveRun ? ", may have run" : ""}` : error._tag

interface CallOptions {
  readonly name?: string
  readonly account?: string
  readonly timeout?: Duration.Input | undefined
}

/** A call whose name defaults to its payload, and whose error is a text. */
export const call = (
  message: "Pay" | "Charge" | "Hold" | "Quit",
  ref: string,
  { account = "main", name = ref, timeout }: CallOptions = {}
): Body =>
  Effect.mapError(
    DgenWorkflow.call({ name, server: Bank, tuid: [account], message, payload: ref, timeout }),
    describeError
  )

/** A call whose compensation books the negative of its payload. */
export const undoable = (ref: string, payment = call("Pay", ref)): Body =>
  Flow.withCompensation(payment, () => Effect.asVoid(Effect.orDie(call("Pay", `-${ref}`))))

/** An activity that fails, after `before`, while the world has its name as broken. */
export const flaky = (world: World, name: string, before: Effect.Effect<unknown> = Effect.void): Body =>
  Activity.make({
    name,
    success: Schema.String,
    error: Schema.String,
    execute: Effect.andThen(before, () => world.broken.has(name) ? Effect.fail(name) : Effect.succeed(name))
  })

/** Waits for the end of an execution, and returns its value or its error. */
export const outcomeOf = (n = 1) =>
  Effect.matchCause(Flow.execute({ n }), {
    onSuccess: (value) => value,
    onFailure: (cause) => Cause.hasInterruptsOnly(cause) ? "interrupted" : `failed: ${Cause.squash(cause)}`
  })

export const bookOf = (account = "main") => Effect.map(transact(Bank.stateTx([account])), (state) => state?.book ?? [])

/** Answers the held calls. It is queued behind all earlier messages, so those have then been handled. */
export const release = Effect.flatMap(Bank.client(MAIN), (bank) => bank.call("Release"))

export const deadLetters = Effect.map(transact(Admin.deadLetters.list(...AT)), ({ items }) => items)

/** Waits until `workflows get` says what a call waits for, and returns the execution. */
export const untilCall = (waitsFor: string, n = 1) =>
  until(
    detailOf(n),
    ({ status, waits }) => status === "suspended" && waits.some(({ call }) => call?.waitsFor === waitsFor)
  )

/** Waits until the history has the withdrawal of a locked call, whose timeout is then no longer awaited. */
export const untilOnlyLockIsAwaited = until(
  detailOf(),
  ({ status, waits }) => status === "suspended" && waits[0]?.call?.waitsFor === "lock" && !waits[0].deadlineAt
)

export const untilCharging = (world: World) => untilTrue(() => world.charges.length > 0)

export const interrupt = (n = 1) => transact(DgenWorkflow.interruptTx(Flow, { key: String(n) }))

/** Returns the descriptions of what an execution has left to settle. */
export const listedOf = (n = 1) =>
  Effect.map(detailOf(n), ({ unsettled }) => unsettled?.cutOff.map(({ text }) => text) ?? [])
