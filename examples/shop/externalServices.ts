/**
 * Fake external services: a bank and an email service that record their work as files in a folder. The shop may repeat
 * a request, so both services deduplicate by idempotency key.
 */
import { Context, Effect, Layer } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { Declined } from "./protocols.ts"

export class Bank extends Context.Service<Bank, {
  /** Charges a card at most once per key, and returns a receipt. */
  readonly charge: (key: string, cents: number, card: string) => Effect.Effect<string, Declined>
}>()("examples/shop/Bank") {}

export class Mailer extends Context.Service<Mailer, {
  /** Sends an email at most once per key. */
  readonly send: (key: string, to: string, text: string) => Effect.Effect<void>
}>()("examples/shop/Mailer") {}

/** Duration of a charge. It is long enough for a worker to be killed during a payment. */
const BANK_LATENCY = "20 millis"

/** Creates a file unless it already exists. The hard link makes this atomic across processes. */
const writeOnce = (folder: string, name: string, text: string) =>
  Effect.sync(() => {
    fs.mkdirSync(folder, { recursive: true })
    const draft = path.join(folder, `.${name}.${process.pid}`)
    fs.writeFileSync(draft, text)
    try {
      fs.linkSync(draft, path.join(folder, name))
    } catch (error) {
      if ((error as NodeJS.ErrnoException).code !== "EEXIST") throw error
    }
    fs.unlinkSync(draft)
  })

/** Returns the contents of the files in a folder, by file name. */
const readFiles = (folder: string): ReadonlyMap<string, string> =>
  new Map(
    fs.existsSync(folder)
      ? fs.readdirSync(folder).filter((name) => !name.startsWith("."))
        .map((name) => [name, fs.readFileSync(path.join(folder, name), "utf8")])
      : []
  )

export const bankLayer = (folder: string) =>
  Layer.succeed(Bank, {
    charge: Effect.fnUntraced(function*(key, cents, card) {
      yield* Effect.sleep(BANK_LATENCY)
      const isNew = !readCharges(folder).has(key)
      if (isNew && card === "stolen") return yield* new Declined({ reason: "the card is stolen" })
      yield* writeOnce(path.join(folder, "bank"), key, String(cents))
      return `receipt ${key} for ${cents} cents`
    })
  })

export const mailerLayer = (folder: string) =>
  Layer.succeed(Mailer, { send: (key, to, text) => writeOnce(path.join(folder, "mails"), key, `${to}: ${text}`) })

/** Returns the charged amounts in cents, by idempotency key. */
export const readCharges = (folder: string): ReadonlyMap<string, number> =>
  new Map([...readFiles(path.join(folder, "bank"))].map(([key, cents]) => [key, Number(cents)]))

/** Returns the sent emails, by idempotency key. */
export const readMails = (folder: string): ReadonlyMap<string, string> => readFiles(path.join(folder, "mails"))
