/**
 * Makes the _identity_ of a message, timer, job, durable action or execution: 32 hexadecimal digits that are stored
 * with the work, and from which its idempotency keys for other systems come (decision 78).
 *
 * Invariant 1 prevents this sequence: a handler requests a payment, the store is restored from a backup, the handler
 * runs again and requests the payment under a new key, and the provider charges twice.
 *
 * 1. What enters from outside has an identity that no process has used before. All other work derives its identity from
 *    that of its _cause_, the message or job whose handler creates it, so it gets the same one when a restore makes the
 *    cause run again.
 * 2. A versionstamp (a commit's number) is not enough for an identity, because a restore can repeat it. Nor is a name,
 *    because the application can reuse it.
 * 3. Work in a backup derives its identities again after a deploy, so the algorithm is part of the stored format.
 * 4. An identity seeds `Random`, and a client may see it. A new one therefore comes from a secret that never leaves the
 *    process.
 */
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { createCipheriv, hash, randomBytes } from "node:crypto"
import * as Tuple from "../../../Tuple.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { memoizeAcrossCopies } from "../platform/acrossCopies.ts"
import * as Bytes from "./bytes.ts"
import { decodedToCanonicalString } from "./canonical.ts"
import { getCodec } from "./codec.ts"
import { omitDefaults } from "./omitDefaults.ts"

export const IDENTITY_LENGTH = 32

const IDENTITY_BYTES = IDENTITY_LENGTH / 2
const IDS_PER_BATCH = 256

/** Makes the ids of one process. */
class IdGenerator {
  /** The process id cannot serve as the secret, because tools and fencing tokens show it. */
  secret = randomBytes(16).toString("hex")
  #count = 0
  #batch: Buffer = Buffer.alloc(0)

  /** Turns a value that is unique but predictable, such as a counter, into an id that says nothing about any other. */
  toId(unique: string): string {
    return hash("sha256", `${this.secret} ${unique}`, "hex").slice(0, IDENTITY_LENGTH)
  }

  /** Returns a new id. Every call needs one, so they are cut from a key stream, which costs much less than a hash each. */
  nextId(): string {
    const offset = (this.#count % IDS_PER_BATCH) * IDENTITY_BYTES
    if (offset === 0) {
      const key = Bytes.fromHex(this.toId(`batch ${this.#count}`))
      const cipher = createCipheriv("aes-128-ctr", key, Buffer.alloc(16))
      this.#batch = cipher.update(Buffer.alloc(IDS_PER_BATCH * IDENTITY_BYTES))
    }
    this.#count++
    return this.#batch.toString("hex", offset, offset + IDENTITY_BYTES)
  }
}

export const idGeneratorOf = memoizeAcrossCopies("idGenerator", (_processId: Uint8Array) => new IdGenerator())

/** Makes the ids of a simulated process follow from its process id, so that a seed repeats them. */
export const seedIds = (processId: Uint8Array): void => {
  idGeneratorOf(processId).secret = Bytes.toHex(processId)
}

/** Returns an identity for work that enters from outside. */
export const newIdentity = ({ processId }: { readonly processId: Uint8Array }): string =>
  idGeneratorOf(processId).nextId()

/** Derives an identity from that of its cause. `parts` distinguish the work from all other work with that cause. */
export const deriveIdentity = (cause: string, ...parts: ReadonlyArray<string | number>): string =>
  hash("sha256", JSON.stringify([cause, ...parts]), "hex").slice(0, IDENTITY_LENGTH)

/** A piece of work that is being created. */
export interface Creation {
  /** Its kind, followed by its target. */
  readonly subject: Tuple.Tuple
  /** Returns its `canonicalPayload`. */
  readonly payload: () => string
}

/**
 * Returns a text that is the same for equal payloads, whatever the order of their properties and members, and also after
 * a deploy has added a field with a default. `encoded` is the payload as it is stored.
 */
export const canonicalPayload = (
  schema: Schema.Constraint | undefined,
  encoded: unknown,
  decode = () => Result.getOrThrow(getCodec(schema as Schema.Codec<unknown, unknown>).decode(encoded))
): string => {
  if (schema === undefined) return ""
  const decoded = tryOr(() => decodedToCanonicalString(schema, omitDefaults(schema.ast, decode())), undefined)
  return decoded ?? `encoded ${decodedToCanonicalString(Schema.Never, encoded)}`
}

/** Gives identities to the work that one run of a handler creates. Equal pieces of work are numbered. */
export class IdentitySource {
  /**
   * `cause` is the id of the message, job or transaction. `run` distinguishes the handlers that run for it, such as
   * `"locked"` and `"actions"`.
   */
  readonly cause: string
  readonly run: string | number
  /** Whether the cause is stored. If it is not, it never runs again, and payloads need not be looked at. */
  readonly isStored: boolean
  #counts: Map<string, number> | undefined

  constructor(cause: string, run: string | number, isStored = true) {
    this.cause = cause
    this.run = run
    this.isStored = isStored
  }

  /** Returns the identity of a new piece of work. */
  next(creation: Creation): string {
    const first = this.first(creation)
    return nthIdentity(first, this.add(first, 1))
  }

  /** Returns the identity of the first piece of work that is equal to `creation`. */
  first({ payload, subject }: Creation): string {
    return deriveIdentity(this.cause, this.run, Bytes.toHex(Tuple.pack(subject)), this.isStored ? payload() : "")
  }

  /** Counts `amount` more pieces of work that are equal to `first`, and returns how many there were before. */
  add(first: string, amount: 0 | 1): number {
    this.#counts ??= new Map()
    const count = this.#counts.get(first) ?? 0
    this.#counts.set(first, count + amount)
    return count
  }
}

/** Returns the identity of a piece of work that `count` equal ones precede. */
export const nthIdentity = (first: string, count: number): string => count === 0 ? first : deriveIdentity(first, count)
