/** Builds the definitions, handlers and workers of a plan, in one of two application versions. */
import { Clock, Effect, Exit, Layer, Random, Schedule, Schema, SchemaGetter } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant, type Transaction } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { readAgenda } from "../../../../src/internal/server/storage/agenda/access.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { computeExecutionId } from "../../../../src/internal/workflows/storage/executionKeys.ts"
import { deathNotice, type Handled, isRepaired, type Run, type State } from "./journal.ts"
import { type Definition, has, type Host, type Sender, type Server, type Step, type Version } from "./plan.ts"

export const HISTORY_LENGTH = 4

/** Longer than any run, so that nothing expires before the run is compared with the model. */
const RETENTION = "2 hours"

const ATTEMPTS = { leaseTimeout: "4 seconds", maxAttempts: 2, retry: Schedule.spaced("500 millis") } as const

export const Work = Jobs.make("work", { data: Schema.String, retention: RETENTION, ...ATTEMPTS })

export const Flow = Workflow.make("Flow", {
  payload: { id: Schema.String },
  error: Schema.String,
  idempotencyKey: ({ id }) => id
})

const Signal = DurableDeferred.make("signal")

/** The padding makes a state outgrow its header at its fifth or sixth message, depending on what else the header holds. */
const PaddedId = Schema.String.pipe(Schema.decode({
  decode: SchemaGetter.transform((stored) => stored.trimEnd()),
  encode: SchemaGetter.transform((id) => id.padEnd(328))
}))

const V1 = Schema.Struct({ ids: Schema.Array(PaddedId), key: Schema.NullOr(Schema.Int) })

/** The second version stores its fields under other names, so it can read an old state only by migrating it. */
const V2 = DgenServer.versions(V1).to(V1.pipe(Schema.encodeKeys({ ids: "handled", key: "inserted" })), (state) => state)

const id = { payload: Schema.String }

/** The options of a definition with every feature. */
const ALL = {
  hosted: true,
  state: V1,
  idempotencyRetention: RETENTION,
  history: HISTORY_LENGTH,
  events: Schema.String,
  eventRetention: RETENTION,
  indexes: { key: DgenServer.index(({ key }: State) => key === null ? [] : [[key]], { unique: true }) },
  messages: {
    Call: DgenServer.call({ ...id, success: Schema.Int }),
    Cast: DgenServer.cast(id),
    Urgent: DgenServer.call({ ...id, success: Schema.Int }),
    Transact: DgenServer.call({ ...id, success: Schema.Int, transactional: true }),
    Lock: DgenServer.call({ ...id, success: Schema.Int, locks: true }),
    LockCast: DgenServer.cast({ ...id, locks: true }),
    JobEnded: DgenServer.cast({ payload: Jobs.Ended(Schema.String) }),
    ActionEnded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) }),
    Close: DgenServer.cast()
  },
  actions: { Act: DgenServer.durable({ ...id, success: Schema.String, onEnd: "ActionEnded", ...ATTEMPTS }) }
} as const

/** Every generated definition has the types of this one, although it lacks the parts of other features. */
export class Actor extends DgenServer.Service<Actor>()("Actor", ALL) {}

const omit = <A extends object>(object: A, keys: Partial<Record<keyof A, boolean>>): A =>
  Object.fromEntries(Object.entries(object).filter(([key]) => !keys[key as keyof A])) as A

const absentMessages = ({ features }: Definition) => ({
  Transact: !features.has("callTx"),
  Lock: !features.has("locks"),
  LockCast: !features.has("locks")
})

export const isIndexed = (definition: Definition, version: Version): boolean =>
  definition.features.has("indexes") && version >= definition.indexedSince

const define = (definition: Definition, version: Version): typeof Actor => {
  const { features, maxQueueLength, name } = definition
  const Act = features.has("continuations") ? ALL.actions.Act : DgenServer.durable({ ...id, ...ATTEMPTS })
  const options = omit({
    ...ALL,
    maxQueueLength,
    state: version === 1 ? V1 : V2,
    messages: omit(ALL.messages, absentMessages(definition)),
    actions: { Act }
  }, {
    history: !features.has("history"),
    events: !features.has("events"),
    eventRetention: !features.has("events"),
    indexes: !isIndexed(definition, version),
    actions: !features.has("durable actions")
  })
  return class extends DgenServer.Service<Actor>()(name as "Actor", options as unknown as typeof ALL) {}
}

type End = { readonly id: unknown; readonly outcome: { readonly data?: unknown; readonly value?: unknown } }

/** Returns the id under which the state records a message with this payload. */
export const idOfPayload = (payload: unknown): string => {
  if (typeof payload === "string") return payload
  const { id, outcome } = payload as End
  return String(outcome.data ?? outcome.value ?? deathNotice(String(id)))
}

const sleepUpTo = (millis: number) => Effect.flatMap(Random.next, (random) => Effect.sleep(random * millis))

interface Context {
  readonly id: string
  readonly tuid: ReadonlyArray<unknown>
}

/** The code of one process. */
export class Application {
  readonly run: Run
  readonly version: Version
  readonly role: Sender["role"]
  readonly #classes: ReadonlyMap<Definition, typeof Actor>
  readonly #behaviours: ReadonlyMap<Definition, DgenServer.Behaviour<Actor>>
  /** The ids of the broken durable actions, jobs, workflows and events. */
  readonly #broken: ReadonlySet<string>

  constructor(run: Run, version: Version, role: Sender["role"] = "host") {
    const { definitions, messages } = run.plan
    this.run = run
    this.version = version
    this.role = role
    this.#classes = new Map(definitions.map((definition) => [definition, define(definition, version)]))
    this.#behaviours = new Map(definitions.map((definition) => [definition, this.#makeBehaviour(definition)]))
    const steps = [...messages.values()].flatMap(({ steps }) => steps)
    this.#broken = new Set(
      steps.flatMap((step) => "isBroken" in step && step.isBroken ? ["next" in step ? step.next : step.event] : [])
    )
  }

  classOf(definition: Definition): typeof Actor {
    return this.#classes.get(definition)!
  }

  client({ definition, id }: Server) {
    return this.classOf(definition).client({ tuid: [id] })
  }

  callTx(id: string): Effect.Effect<number, DgenServer.CallTxError, Transaction.Transaction> {
    const { server } = this.run.plan.messages.get(id)!
    return this.#behaviours.get(server.definition)!.callTx("Transact", id, { tuid: [server.id] })
  }

  castTagOf(id: string): "Cast" | "LockCast" {
    return this.run.plan.messages.get(id)!.lock === undefined ? "Cast" : "LockCast"
  }

  #castTx(id: string) {
    const { server } = this.run.plan.messages.get(id)!
    return this.classOf(server.definition).castTx(this.castTagOf(id), id, { tuid: [server.id] })
  }

  #noteAgendaForm({ definition: { name }, id }: Server) {
    return withAttempt((tx) =>
      Effect.map(readAgenda(tx, new ServerKeys(tx.prefix, [id], { name, hosted: true })), ({ isSplit }) => {
        tx.onCommit.push(() => this.run.reached.add(isSplit ? "split agenda" : "packed agenda"))
      })
    )
  }

  /** Sets and cancels a timer that is too large to be packed. */
  #splitAgenda(server: Server, message: string) {
    const Self = this.classOf(server.definition)
    const set = Self.castLaterSelfTx(this.castTagOf(message), message.padEnd(2_000), { delay: "1 day" })
    return Effect.flatMap(set, (id) => Self.cancelTimerSelfTx(id))
  }

  #runStep(server: Server, step: Step): Effect.Effect<unknown, DgenServer.TransactionError, Transaction.Transaction> {
    const [{ run }, Self] = [this, this.classOf(server.definition)]
    switch (step.kind) {
      case "cast":
        return run.plan.messages.get(step.next)!.server === server
          ? Self.castSelfTx(this.castTagOf(step.next), step.next)
          : this.#castTx(step.next)
      case "callTx":
        return this.callTx(step.next)
      case "timer":
        return Self.castLaterSelfTx(this.castTagOf(step.next), step.next, {
          delay: step.millis,
          ...step.isNamed && { id: "named" }
        }).pipe(
          Effect.andThen(Math.floor(step.millis) % 3 === 0 ? this.#splitAgenda(server, step.next) : Effect.void),
          Effect.andThen(this.#noteAgendaForm(server)),
          Effect.andThen(Clock.currentTimeMillis),
          Effect.flatMap((now) =>
            run.record({ kind: "timer set", id: step.next, dueMillis: now + step.millis, isNamed: step.isNamed })
          )
        )
      case "cancel":
        return Effect.flatMap(
          Self.cancelTimerSelfTx("named"),
          (wasPending) => run.record({ kind: "timer cancelled", server: server.id, wasPending })
        )
      case "terminate":
        return run.record({ kind: "terminated", server: server.id })
      case "emit":
        return Effect.andThen(Self.emitSelfTx(step.event), run.record({ ...step, kind: "emitted", server: server.id }))
      case "job": {
        const onEnd = has(server, "continuations") ? Self.continuation("JobEnded", { tuid: [server.id] }) : undefined
        return Work.add(step.next, step.next, { onEnd })
      }
      case "workflow":
        return DgenWorkflow.startTx(Flow, { id: step.next })
      case "signal": {
        const executionId = computeExecutionId(Flow._tag, step.workflow)
        const token = DurableDeferred.tokenFromExecutionId(Signal, { workflow: Flow, executionId })
        return DgenWorkflow.completeTx(Signal, { token, exit: Exit.void })
      }
      default:
        // The other steps are part of the handler's outcome.
        return Effect.void
    }
  }

  /** Handles a message, and returns the reply, the next state and the actions. */
  #apply(via: Handled["via"], id: string, state: State, context: Context) {
    return Effect.gen({ self: this }, function*() {
      const server = this.run.plan.servers[context.tuid[0] as number]!
      const { isBroken = false, steps = [] } = this.run.plan.messages.get(id) ?? {}
      const [millis, { role, version }] = [yield* Clock.currentTimeMillis, this]
      const messageId = context.id
      yield* this.run.record({ kind: "handled", id, server: server.id, via, state, messageId, role, version, millis })
      for (const step of steps) yield* this.#runStep(server, step)
      // The crash comes last, so that the library has writes to undo.
      if (isBroken && !(yield* isRepaired("message", id))) return yield* Effect.die(`${id} is broken`)
      const next = { ids: [...state.ids, id], key: steps.find((step) => step.kind === "insert")?.key ?? state.key }
      const Self = this.classOf(server.definition)
      return [
        state.ids.length,
        steps.some(({ kind }) => kind === "terminate") ? DgenServer.terminate : next,
        steps.flatMap((step) => step.kind === "action" ? [Self.action("Act", step.next)] : [])
      ] as const
    })
  }

  #reply(via: Handled["via"]) {
    return (id: string, state: State, context: Context) =>
      Effect.map(this.#apply(via, id, state, context), (outcome) => DgenServer.reply(...outcome))
  }

  #noReply(via: Handled["via"]) {
    return (payload: unknown, state: State, context: Context) =>
      Effect.map(
        this.#apply(via, idOfPayload(payload), state, context),
        ([, next, actions]) => DgenServer.noReply(next, actions)
      )
  }

  #makeBehaviour(definition: Definition): DgenServer.Behaviour<Actor> {
    const cast = this.#noReply("queue")
    const lock = (id: string, state: State, { tuid }: Context) =>
      Effect.as(this.run.record({ kind: "locked", id, server: tuid[0] as number }), DgenServer.lock(state))
    const handlers = {
      Call: this.#reply("queue"),
      Urgent: this.#reply("priority"),
      // The plan of a transactional call never terminates the server.
      Transact: this.#reply("callTx") as never,
      Cast: cast,
      JobEnded: cast,
      ActionEnded: cast,
      Lock: lock,
      LockCast: lock,
      Close: () => DgenServer.noReply(DgenServer.terminate)
    }
    return this.classOf(definition).behaviour({
      init: Effect.succeed({ ids: [], key: null }),
      handlers: omit(handlers, absentMessages(definition))
    })
  }

  #failIfBroken(id: string): Effect.Effect<void, string, Transaction.Transaction> {
    if (!this.#broken.has(id)) return Effect.void
    return Effect.flatMap(isRepaired("work", id), (isFixed) => isFixed ? Effect.void : Effect.fail(`${id} is broken`))
  }

  #layerServers(definition: Definition, options: Host["options"]) {
    const [{ run }, { deadLetters, features, hasOnDelete, name }, Self] = [this, definition, this.classOf(definition)]
    const act = (id: string, context: Context) =>
      run.charge("action", id, context.id).pipe(
        Effect.andThen(Tenant.transact(Effect.andThen(this.#failIfBroken(id), run.record({ kind: "action ran", id })))),
        Effect.delay(300),
        Effect.map(() => (run.succeededActions.add(id), id))
      )
    const hold = (id: string, context: Context) =>
      Effect.andThen(run.charge("lock", id, context.id), run.hanging.delete(id) ? Effect.never : sleepUpTo(1_500))
    const Lock = (id: string, _: State, context: Context) =>
      Effect.as(hold(id, context), DgenServer.update((state: State) => this.#reply("lock")(id, state, context)))
    const LockCast = (id: string, _: State, context: Context) =>
      Effect.as(hold(id, context), DgenServer.update((state: State) => this.#noReply("lock")(id, state, context)))
    const host = Self.layerHost(this.#behaviours.get(definition)!, {
      ...options,
      ...deadLetters ? { deadLetterThreshold: 2 } : { deadLetterThreshold: 1_000, restart: Schedule.spaced("1 day") },
      lockTimeout: "6 seconds",
      heartbeatTimeout: "5 seconds",
      shutdownGrace: "1 second"
    })
    const project = ({ event }: DgenServer.ProjectedEvent<string>) =>
      Effect.andThen(run.record({ kind: "projected", definition: name, event }), this.#failIfBroken(event))
    const onDelete = ({ tuid }: DgenServer.ProjectedDeletion) =>
      run.record({ kind: "projected deletion", server: tuid[0] as number })
    const projection = () =>
      Self.layerProjectionTx("journal", (batch) => Effect.forEach(batch, project), hasOnDelete ? { onDelete } : {})
    // A layer of a feature that the definition lacks is not required, whatever the types say.
    const when = <A, E, R>(feature: "locks" | "durable actions" | "events", make: () => Layer.Layer<A, E, R>) =>
      features.has(feature) ? make() : Layer.empty as Layer.Layer<A>
    return Layer.provide(host, [
      when("durable actions", () => Self.layerActions({ Act: act })),
      when("locks", () => Self.layerLocked({ Lock, LockCast })),
      when("events", projection)
    ])
  }

  #layerJobs() {
    return Work.layerWorker((job) => {
      const finish = Effect.andThen(Work.finish(job), this.run.record({ kind: "job finished", id: job.data }))
      const work = Effect.andThen(this.run.charge("job", job.data, job.idempotencyKey), sleepUpTo(2_000))
      return Effect.andThen(work, Tenant.transact(Effect.andThen(this.#failIfBroken(job.data), finish)))
    }, { concurrency: 2, shutdownGrace: "1 second" })
  }

  /** A workflow casts its message, waits until that message signals it or a timeout ends, and may then fail. */
  #layerWorkflows() {
    const record = (kind: "workflow began" | "workflow ended", id: string) => this.run.record({ kind, id })
    const charge = (id: string) =>
      Effect.flatMap(DgenWorkflow.idempotencyKey("work"), (key) => this.run.charge("workflow", id, key))
    const wait = Effect.race(
      DurableDeferred.await(Signal),
      DurableClock.sleep({ name: "timeout", duration: "6 seconds", inMemoryThreshold: 1 })
    )
    return Flow.toLayer(({ id }) =>
      Effect.all([
        DgenWorkflow.activityTx({
          name: "begin",
          execute: Effect.andThen(record("workflow began", id), this.#castTx(id))
        }),
        wait,
        Activity.make({ name: "work", execute: Effect.delay(charge(id), 200) }),
        DgenWorkflow.activityTx({
          name: "end",
          error: Schema.String,
          execute: Effect.andThen(record("workflow ended", id), this.#failIfBroken(id))
        })
      ], { discard: true })
    ).pipe(Layer.provide(DgenWorkflow.layer({ leaseTimeout: "4 seconds", retention: RETENTION, maxLostRuns: 1_000 })))
  }

  /** Hosts all definitions, and runs their projections, jobs and workflows. */
  layerHost(options: Host["options"] = {}) {
    const { definitions, servers } = this.run.plan
    const [first, ...others] = definitions.map((definition) => this.#layerServers(definition, options))
    return Layer.mergeAll(
      first!,
      ...others,
      servers.some((server) => has(server, "jobs")) ? this.#layerJobs() : Layer.empty,
      servers.some((server) => has(server, "workflows")) ? this.#layerWorkflows() : Layer.empty
    )
  }

  layerGuest() {
    const inline = (definition: Definition) => this.classOf(definition).layerInline(this.#behaviours.get(definition)!)
    return Layer.mergeAll(Layer.empty, ...this.run.plan.definitions.map(inline))
  }
}
