/** Fixture: two application versions of a definition, for hosts and guests. Each call replies with the process that ran it. */
import { Effect, Exit, Layer, Schema } from "effect"
import { DgenServer, Transaction } from "effect-dgen"

const V1 = Schema.Struct({ lines: Schema.Array(Schema.String), waiters: Schema.Array(DgenServer.From) })
const V2 = DgenServer.versions(V1).to(Schema.Struct(V1.fields), (state) => state)

const call = DgenServer.call({ payload: Schema.String, success: Schema.String })

export const MAX_QUEUE_LENGTH = 6

const options = {
  hosted: true,
  state: V1,
  maxQueueLength: MAX_QUEUE_LENGTH,
  idempotencyRetention: "1 hour",
  events: Schema.String,
  eventRetention: "1 hour",
  messages: {
    Add: call,
    Note: DgenServer.cast({ payload: Schema.String }),
    /** Each of these also appends its line with a suffix: by a timer, a cast, and the continuation of a durable action. */
    Remind: call,
    Repeat: call,
    Mail: call,
    Mailed: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.String) }),
    /** Replaces a timer that never fires. */
    Postpone: call,
    /** Makes ten reads, one after the other, before it appends. */
    Study: call,
    /** `Wait` defers its reply until the next `Release`. */
    Wait: call,
    Release: call,
    Close: call,
    /** Requests the ordinary action if `Hooks.announces` says so. */
    Tell: call,
    /** Does the work of `Tell`, `Repeat` and `Release`. */
    Shout: call,
    /** Takes the lock unless its line is empty. Its locked handler appends the line. */
    Hold: DgenServer.call({ payload: Schema.String, success: Schema.String, locks: true })
  },
  actions: {
    Send: DgenServer.durable({ payload: Schema.String, success: Schema.String, onEnd: "Mailed" }),
    Announce: Schema.String
  }
} as const

/** Both versions have the types of this definition. */
export class Notebook extends DgenServer.Service<Notebook>()("Notebook", options) {}

export interface Hooks {
  /** Runs in the handler of each call that appends a line. */
  readonly onRun?: (line: string) => void
  /** Whether a call requests the ordinary action. By default it does. */
  readonly announces?: (line: string) => boolean
  /** Runs in the ordinary action and in the locked handler. */
  readonly sideEffect?: (line: string) => Effect.Effect<void>
}

/** Returns the definition and the layers of a process. */
export const makeNotebooks = (process: string, version: 1 | 2 = 1, hooks: Hooks = {}) => {
  const { announces = () => true, onRun = () => {}, sideEffect = () => Effect.void } = hooks
  const state = (version === 1 ? V1 : V2) as typeof V1
  const Book: typeof Notebook = class extends DgenServer.Service<Notebook>()("Notebook", { ...options, state }) {}
  type State = typeof V1.Type
  const append = (line: string, state: State) => ({ ...state, lines: [...state.lines, line] })
  const add = (line: string, state: State, actions: ReadonlyArray<ReturnType<typeof Book.action>> = []) => {
    onRun(line)
    return DgenServer.reply(process, append(line, state), actions)
  }
  const tell = (line: string, state: State) => add(line, state, announces(line) ? [Book.action("Announce", line)] : [])
  const repeat = (line: string) => Effect.andThen(Book.emitSelfTx(line), Book.castSelfTx("Note", `${line} again`))
  const release = (line: string, { waiters }: State) =>
    Effect.forEach(waiters, (from) => Book.replyTo(from, Exit.succeed(line)))
  const behaviour = Book.behaviour({
    init: Effect.succeed({ lines: [], waiters: [] }),
    handlers: {
      Add: (line, state) => add(line, state),
      Note: (line, state) => DgenServer.noReply(append(line, state)),
      Remind: (line, state) => Effect.as(Book.castLaterSelfTx("Note", `${line} due`, { delay: 200 }), add(line, state)),
      Repeat: (line, state) => Effect.as(repeat(line), add(line, state)),
      Mail: (line, state) => add(line, state, [Book.action("Send", line)]),
      Mailed: ({ outcome }, state) =>
        DgenServer.noReply(append(outcome._tag === "Succeeded" ? outcome.value : outcome.error, state)),
      Postpone: (line, state) =>
        Effect.as(Book.castLaterSelfTx("Note", "never", { delay: "30 days", id: "never" }), add(line, state)),
      Study: (line, state) =>
        Effect.as(Effect.forEach(Array(10).keys(), (key) => Transaction.get([key])), add(line, state)),
      Wait: (_, state, { from }) => DgenServer.noReply({ ...state, waiters: [...state.waiters, from] }),
      Release: (line, state) => Effect.as(release(line, state), DgenServer.reply(process, { ...state, waiters: [] })),
      Close: () => DgenServer.reply(process, DgenServer.terminate),
      Tell: tell,
      Shout: (line, state) =>
        Effect.as(Effect.andThen(repeat(line), release(process, state)), tell(line, { ...state, waiters: [] })),
      Hold: (line, state) => line === "" ? add(line, state) : DgenServer.lock(state)
    }
  })
  const sideEffects = Layer.merge(
    Book.layerActions({ Send: (line) => Effect.succeed(`${line} sent`), Announce: sideEffect }),
    Book.layerLocked({
      Hold: (line, state) => Effect.as(sideEffect(line), DgenServer.reply(process, append(line, state)))
    })
  )
  const layerHost = (options?: DgenServer.HostOptions) =>
    Layer.fresh(Layer.provide(Book.layerHost(behaviour, { lockTimeout: "1 minute", ...options }), sideEffects))
  return { Book, layerHost, layerInline: Layer.fresh(Book.layerInline(behaviour)) }
}
