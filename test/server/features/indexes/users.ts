/** A definition with indexes, in several application versions, and helpers for the index suites. */
import { Effect, Exit, Layer, Schema, Scope, Stream } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant, Transaction, type Tuple } from "effect-dgen"
import type { IndexOptions } from "../../../../src/internal/server/definition/model/indexes.ts"
import type { FindOptions } from "../../../../src/internal/server/definition/types/queries.ts"
import { commitWith } from "../../../support/commits.ts"
import { inTenant, otherTenantLayer, until } from "../../support.ts"

export const State = Schema.Struct({
  email: Schema.NullOr(Schema.String),
  tags: Schema.Array(Schema.Tuple([Schema.String, Schema.Int])),
  count: Schema.Int
})

export type State = typeof State.Type

const Email = Schema.NullOr(Schema.String)

const messages = {
  SetEmail: DgenServer.call({ payload: Email, transactional: true }),
  CastEmail: DgenServer.cast({ payload: Email }),
  InfoEmail: DgenServer.info({ payload: Email }),
  LockedCall: DgenServer.call({ payload: Email, locks: true }),
  LockedCast: DgenServer.cast({ payload: Email, locks: true }),
  /** Also writes a key and sets a timer. */
  NoisyEmail: DgenServer.call({ payload: Email }),
  /** Sets the email of another user with `callTx`. */
  Delegate: DgenServer.call({ payload: { to: Schema.String, email: Email } }),
  SetTags: DgenServer.call({ payload: State.fields.tags }),
  Bump: DgenServer.call({ success: Schema.Int }),
  /** Adds the number of entries in the email index to `count`. */
  CountEmails: DgenServer.cast(),
  Peek: DgenServer.call(),
  Defer: DgenServer.call(),
  Terminate: DgenServer.call()
}

/** The user "twin" and the user "twin2" start with the same email, and their `init` writes a key and cancels a timer. */
const initialEmail = (tuid: Tuple.Tuple) => String(tuid[0]).startsWith("twin") ? "twin@" : null

const versions = new Map<DgenServer.Index<State>, number>()

export const emailIndex = (options?: IndexOptions, normalize = (email: string) => email) => {
  const index = DgenServer.index((state: State) => {
    if (state.email === "throw") throw new Error("no such luck")
    if (state.email === "garbage") return [[undefined]] as never
    return state.email === null ? [] : [[normalize(state.email)]]
  }, { unique: true, ...options })
  versions.set(index, options?.version ?? 1)
  return index
}

const tagIndex = DgenServer.index((state: State) => state.tags)

const options = { hosted: true, state: State, messages } as const

/** The service type of all application versions. */
export class AnyUser extends DgenServer.Service<AnyUser>()("User", options) {}

/** Defines one application version of the definition "User". */
export const makeUsers = (indexes: Partial<Record<"email" | "tags", DgenServer.Index<State>>>, state = State) => {
  const User = DgenServer.Service<AnyUser>()("User", {
    ...options,
    state,
    indexes: indexes as Required<typeof indexes>
  })
  const set = (email: string | null, state: State) => DgenServer.noReply({ ...state, email })
  const behaviour: DgenServer.Behaviour<AnyUser> = User.behaviour({
    init: ({ tuid }) =>
      Effect.as(
        initialEmail(tuid) === null
          ? Effect.void
          : Effect.andThen(Transaction.set(["init", ...tuid], new Uint8Array(1)), User.cancelTimerTx("late", { tuid })),
        { email: initialEmail(tuid), tags: [], count: 0 }
      ),
    handlers: {
      SetEmail: (email, state) => DgenServer.reply(undefined, { ...state, email }),
      CastEmail: set,
      InfoEmail: set,
      LockedCall: (_, state) => DgenServer.lock(state),
      LockedCast: (_, state) => DgenServer.lock(state),
      NoisyEmail: Effect.fnUntraced(function*(email, state) {
        yield* Transaction.set(["noise"], new Uint8Array(1))
        yield* User.castLaterSelfTx("CastEmail", "timer@", { delay: "1 hour" })
        return DgenServer.reply(undefined, { ...state, email })
      }),
      Delegate: ({ email, to }, state) =>
        Effect.as(
          behaviour.callTx("SetEmail", email, { tuid: [to] }),
          DgenServer.reply(undefined, { ...state, count: state.count + 1 })
        ),
      SetTags: (tags, state) => DgenServer.reply(undefined, { ...state, tags }),
      Bump: (_, state) => DgenServer.reply(state.count + 1, { ...state, count: state.count + 1 }),
      CountEmails: (_, state) =>
        Effect.map(
          User.find("email"),
          ({ items }) => DgenServer.noReply({ ...state, count: state.count + items.length })
        ),
      Peek: (_, state) => DgenServer.reply(undefined, state),
      Defer: (_, state) => DgenServer.noReply(state),
      Terminate: () => DgenServer.reply(undefined, DgenServer.terminate)
    }
  })
  const locked = User.layerLocked({
    LockedCall: (email, state) => DgenServer.reply(undefined, { ...state, email }),
    LockedCast: set
  })
  const layer = (hostOptions?: DgenServer.HostOptions) =>
    Layer.fresh(Layer.provide(User.layerHost(behaviour, { lockTimeout: "1 minute", ...hostOptions }), locked))
  const all = (index: "email" | "tags", query?: FindOptions) => Stream.runCollect(User.findAll(index, query))
  const readEmails = Effect.map(all("email"), (entries) => entries.map(({ key, tuid }) => `${key[0]} ${tuid[0]}`))
  const version = Effect.map(
    Effect.orElseSucceed(Tenant.transact(Admin.indexes.list("User")), () => []),
    (rows) => rows.find(({ name, version }) => name === "email" && version === (versions.get(indexes.email!) ?? 1))
  )
  /** The status of this version of the email index. */
  const status = Effect.map(version, (row) => row?.status ?? "unregistered")
  return {
    User,
    behaviour,
    locked,
    layer,
    all,
    status,
    /** Runs a host in another tenant layer, and returns an effect that stops it. */
    startHost: Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Scope.Scope)
      const tenant = yield* Scope.provide(otherTenantLayer, scope)
      yield* inTenant(tenant)(Layer.buildWithScope(layer(), scope))
      return { stop: Scope.close(scope, Exit.void) }
    }),
    client: (name: string) => User.client({ tuid: [name] }),
    /** Sets an email without a host. */
    write: (name: string, email: string | null) =>
      Tenant.transact(behaviour.callTx("SetEmail", email, { tuid: [name] })),
    /** The entries of the email index, as "email user". */
    emails: readEmails,
    /** The users that have an email, or the reason why that is unknown. */
    lookUp: (email: string) =>
      Effect.catchTag(
        Effect.map(
          Tenant.transact(User.find("email", { prefix: [email] })),
          ({ items }) => items.map(({ tuid }) => tuid[0]).join()
        ),
        "IndexNotReady",
        ({ reason }) => Effect.succeed(`not ready: ${reason}`)
      ),
    /** The problems of this version of the email index, as "user kind". */
    problems: Effect.flatMap(version, (row) =>
      Effect.map(
        Tenant.transact(Admin.indexes.problems("User", "email", row!.version, { limit: 1_000 })),
        ({ items }) => items.map(({ kind, tuid }) => `${JSON.parse(tuid.text)[0]} ${kind}`)
      )),
    emailsWhenReady: Effect.andThen(until(status, (found) => found === "ready"), readEmails),
    deadLetters: (name: string) =>
      Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(User.queue({ tuid: [name] }))), ({ items }) => items)
  }
}

export const Current = makeUsers({ email: emailIndex(), tags: tagIndex })

export const Unindexed = makeUsers({})

export const LowerCase = makeUsers({ email: emailIndex({ version: 2 }, (email) => email.toLowerCase()) })

/** Has no index, and writes states that the other versions cannot read. */
export const Newer = makeUsers({}, DgenServer.versions(State).to(State, (state) => state) as never)

/**
 * Recognizes the commits with a key in which a string starts with `text`. Keys also hold random ids, which a text of
 * two characters would match once in a few thousand runs, so the match includes the type code of a string.
 */
export const writes = (text: string) =>
  commitWith((mutation) => "key" in mutation && Buffer.from(mutation.key).includes(`\x02${text}`))

/** The findings of the consistency check. */
export const findings = Effect.suspend(() => Stream.runCollect(Admin.tenants.check()))
