/** Fixture for the outbox tests: a started and a hosted server, and a recorder for their actions. */
import { Effect, Layer, Redacted, Schedule, Schema, type Scope } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { Leases } from "../../../../src/internal/jobs/storage/leaseRecords.ts"
import type { DurableWorkerOptions } from "../../../../src/internal/server/definition/outcomes/durable.ts"
import { actionJobType } from "../../../../src/internal/server/features/outbox/storage.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { fastRestart, rowsUnder } from "../../support.ts"

export class Rejected extends Schema.TaggedError<Rejected>()("Rejected", { item: Schema.String }) {}

const payload = { item: Schema.String }
const actions = {
  Send: DgenServer.durable({ payload, retry: Schedule.forever, maxAttempts: 3, leaseTimeout: "1 second" }),
  Bill: DgenServer.durable({ payload: Schema.Struct({ item: Schema.String, secret: Schema.Redacted(Schema.String) }) }),
  Bare: DgenServer.durable(),
  Notify: payload,
  Halt: {}
}
const messages = {
  Submit: DgenServer.call({ payload, success: Schema.Int, error: Rejected }),
  SubmitCast: DgenServer.cast({ payload }),
  SubmitInfo: DgenServer.info({ payload }),
  Work: DgenServer.call({ payload, success: Schema.Int, locks: true }),
  Stop: DgenServer.call({ payload }),
  End: DgenServer.call({ payload }),
  Invalid: DgenServer.call({ payload }),
  Long: DgenServer.call({ payload: { chars: Schema.Int } })
}
const state = Schema.Array(Schema.String)
type State = typeof state.Type

export class Mailer extends DgenServer.Service<Mailer>()("Mailer", { state, messages, actions }) {}
export class HostedMailer
  extends DgenServer.Service<HostedMailer>()("HostedMailer", { state, messages, actions, hosted: true })
{}

/** Returns the actions that a message with this item requests. */
const actionsFor = (definition: typeof Mailer, item: string): Array<any> => {
  if (item === "none") return []
  if (item === "halt") {
    return [definition.action("Halt", {}), definition.action("Notify", { item }), definition.action("Send", { item })]
  }
  if (item.startsWith("bill")) {
    return [definition.action("Bill", { item, secret: Redacted.make("hunter2") })]
  }
  if (item === "bare") return [definition.action("Bare")]
  return item.split("+").map((part) => definition.action("Send", { item: part }))
}

const handlers = (definition: typeof Mailer): any => ({
  Submit: Effect.fnUntraced(function*({ item }: { readonly item: string }, state: State) {
    if (item === "no") return yield* new Rejected({ item })
    return DgenServer.reply(state.length + 1, [...state, item], actionsFor(definition, item))
  }),
  SubmitCast: ({ item }: { readonly item: string }, state: State, { attempt }: DgenServer.HandlerContext) => {
    if (item === "poison" && attempt < 3) throw new Error("poison")
    return DgenServer.noReply([...state, item], actionsFor(definition, item))
  },
  SubmitInfo: ({ item }: { readonly item: string }, state: State) =>
    DgenServer.noReply([...state, item], actionsFor(definition, item)),
  Work: (_: unknown, state: State) => DgenServer.lock(state),
  Stop: ({ item }: { readonly item: string }, state: State) =>
    DgenServer.stop("stop requested", [...state, item], actionsFor(definition, item)),
  End: ({ item }: { readonly item: string }) =>
    DgenServer.reply(undefined, DgenServer.terminate, actionsFor(definition, item)),
  Invalid: (_: unknown, state: State) =>
    DgenServer.reply(undefined, state, [definition.action("Send", { item: 1 } as any)]),
  Long: ({ chars }: { readonly chars: number }, state: State) =>
    DgenServer.reply(undefined, state, [definition.action("Send", { item: "x".repeat(chars) })])
})

const init = Effect.succeed([])
const behaviours = {
  started: Mailer.behaviour({ init, handlers: handlers(Mailer) }),
  hosted: HostedMailer.behaviour({ init, handlers: handlers(HostedMailer as any) })
}

export const tuid = ["mailer", 1]

/** One run of a durable action. */
export interface Run {
  readonly item: string
  readonly id: string
  readonly tuid: ReadonlyArray<unknown>
  readonly attempt: number
}

/** Records the runs of actions and controls their results. */
export interface Recorder {
  readonly runs: Array<Run>
  readonly notified: Array<string>
  /** Runs as the body of each durable action and determines its result. */
  onRun: (run: Run) => Effect.Effect<unknown, unknown>
}

export const makeRecorder = (onRun: Recorder["onRun"] = () => Effect.void): Recorder => ({
  runs: [],
  notified: [],
  onRun
})

/** Returns the layers of the action handlers, which record each run, and of the locked handler. */
const handlerLayers = (definition: typeof Mailer, recorder: Recorder): any => {
  const run = (item: string, context: DgenServer.DurableContext) =>
    Effect.suspend(() => {
      const run = { item, ...context }
      recorder.runs.push(run)
      return Effect.asVoid(recorder.onRun(run))
    })
  return Layer.merge(
    definition.layerActions({
      Send: ({ item }, context) => run(item, context),
      Bill: ({ item, secret }, context) => run(`${item} ${Redacted.value(secret)}`, context),
      Bare: (_, context) => run("bare", context),
      Notify: ({ item }) => Effect.sync(() => void recorder.notified.push(item)),
      Halt: () => Effect.succeed(DgenServer.halt)
    }),
    definition.layerLocked({
      Work: ({ item }, state) =>
        Effect.succeed(DgenServer.reply(state.length + 1, [...state, item], actionsFor(definition, item))) as any
    })
  )
}

type Options = DgenServer.Options & { readonly tuid?: ReadonlyArray<any> }
type Handle = Omit<Mailer["Service"], "kill" | "stop">

/** Operations on the started or the hosted variant of the server. */
interface Variant {
  readonly definition: typeof Mailer
  readonly run: (recorder: Recorder, options?: Options) => Effect.Effect<Handle, unknown, Tenant.Tenant | Scope.Scope>
  readonly client: (
    tuid: ReadonlyArray<any>
  ) => Effect.Effect<Pick<Handle, "call" | "cast">, DgenServer.InvalidTuid, Tenant.Tenant>
  readonly kill: Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>
}

const startMailer = (recorder: Recorder, options: Options = {}) =>
  Mailer.start(behaviours.started, { ...fastRestart, tuid, ...options }).pipe(
    Effect.provide(handlerLayers(Mailer, recorder))
  ) as any

export const kinds: { readonly started: Variant; readonly hosted: Variant } = {
  started: {
    definition: Mailer,
    run: startMailer,
    client: (tuid) => Mailer.client({ tuid }),
    kill: Effect.scoped(Effect.flatMap(startMailer(makeRecorder(), { consume: false }), (mailer: any) => mailer.kill))
  },
  hosted: {
    definition: HostedMailer as any,
    run: (recorder, { tuid: serverTuid = tuid, ...options } = {}) => {
      const host = { lockTimeout: "1 minute" as const, ...fastRestart, ...options }
      const layer = HostedMailer.layerHost(behaviours.hosted, host).pipe(
        Layer.provide(handlerLayers(HostedMailer as any, recorder))
      )
      return Effect.flatMap(
        Layer.build(Layer.fresh(layer)),
        (context) => Effect.provideContext(HostedMailer.hosted({ tuid: serverTuid }), context as any)
      ) as any
    },
    client: (tuid) => HostedMailer.client({ tuid }) as any,
    kill: Effect.flatMap(HostedMailer.client({ tuid }), (mailer) => mailer.kill)
  }
}

/** Runs a worker for durable actions without running a server. */
export const startWorker = (
  definition: typeof Mailer,
  recorder: Recorder,
  options?: DurableWorkerOptions
): Effect.Effect<unknown, DgenServer.InvalidOption, Tenant.Tenant | Scope.Scope> =>
  Layer.build(
    Layer.fresh(definition.layerDurable(options).pipe(Layer.provide(handlerLayers(definition, recorder))))
  ) as any

/**
 * Returns the latest heartbeat of the running action with this tag, or an empty string if no such action is running.
 */
export const readHeartbeat = (definition: typeof Mailer, tag: string) =>
  Effect.flatMap(CurrentTenant, ({ prefix }) => {
    const leases = Leases.in(prefix, [actionJobType(definitionName(definition), tag)]).prefix
    return Effect.map(rowsUnder(leases), (rows) => rows.map(({ value }) => Buffer.from(value).toString("hex")).join())
  })

export const definitionName = (definition: typeof Mailer): string => definition.key.slice("effect-dgen/server/".length)

/** Returns the number of durable actions in each state. */
export const actionCounts = (definition: typeof Mailer) => Tenant.transact(Admin.durableActions.counts(definition))
