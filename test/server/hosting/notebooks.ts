/** Fixture: two application versions of a definition that allows guests. Each call replies with the process that ran it. */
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
    Close: call
  },
  actions: { Send: DgenServer.durable({ payload: Schema.String, success: Schema.String, onEnd: "Mailed" }) }
} as const

/** Both versions have the types of this definition. */
export class Notebook extends DgenServer.Service<Notebook>()("Notebook", options) {}

/** Returns the definition and the layers of a process. `onRun` runs in the handler of each call that appends a line. */
export const makeNotebooks = (process: string, version: 1 | 2 = 1, onRun: (line: string) => void = () => {}) => {
  const state = (version === 1 ? V1 : V2) as typeof V1
  const Book: typeof Notebook = class extends DgenServer.Service<Notebook>()("Notebook", { ...options, state }) {}
  type State = typeof V1.Type
  const append = (line: string, state: State) => ({ ...state, lines: [...state.lines, line] })
  const add = (line: string, state: State, actions: ReadonlyArray<ReturnType<typeof Book.action>> = []) => {
    onRun(line)
    return DgenServer.reply(process, append(line, state), actions)
  }
  const behaviour = Book.behaviour({
    init: Effect.succeed({ lines: [], waiters: [] }),
    handlers: {
      Add: (line, state) => add(line, state),
      Note: (line, state) => DgenServer.noReply(append(line, state)),
      Remind: (line, state) => Effect.as(Book.castLaterSelfTx("Note", `${line} due`, { delay: 200 }), add(line, state)),
      Repeat: (line, state) =>
        Effect.as(Effect.andThen(Book.emitSelfTx(line), Book.castSelfTx("Note", `${line} again`)), add(line, state)),
      Mail: (line, state) => add(line, state, [Book.action("Send", line)]),
      Mailed: ({ outcome }, state) =>
        DgenServer.noReply(append(outcome._tag === "Succeeded" ? outcome.value : outcome.error, state)),
      Postpone: (line, state) =>
        Effect.as(Book.castLaterSelfTx("Note", "never", { delay: "30 days", id: "never" }), add(line, state)),
      Study: (line, state) =>
        Effect.as(Effect.forEach(Array(10).keys(), (key) => Transaction.get([key])), add(line, state)),
      Wait: (_, state, { from }) => DgenServer.noReply({ ...state, waiters: [...state.waiters, from] }),
      Release: (line, state) =>
        Effect.as(
          Effect.forEach(state.waiters, (from) => Book.replyTo(from, Exit.succeed(line))),
          DgenServer.reply(process, { ...state, waiters: [] })
        ),
      Close: () => DgenServer.reply(process, DgenServer.terminate)
    }
  })
  const send = Book.layerActions({ Send: (line) => Effect.succeed(`${line} sent`) })
  const layerHost = (options?: DgenServer.HostOptions) =>
    Layer.fresh(Layer.provide(Book.layerHost(behaviour, options), send))
  return { Book, layerHost, layerInline: Layer.fresh(Book.layerInline(behaviour)) }
}
