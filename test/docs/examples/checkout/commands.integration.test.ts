/** Runs the commands of the checkout example. None of these runs sends a request to Stripe. */
import { Effect, Layer, Logger } from "effect"
import { Deployment, DgenWorkflow, SqliteBackend, Tenant } from "effect-dgen"
import { execFile, spawn } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { assert, it, onTestFinished } from "vitest"
import { Workers } from "../../../../examples/checkout/app.ts"
import { connect, FakeStripe, WEBHOOK_SECRET, webhookRequest } from "../../../../examples/checkout/fakeStripe.ts"
import { clientSecret } from "../../../../examples/checkout/payment/pay.ts"
import { StripeApi } from "../../../../examples/checkout/payment/stripe.ts"
import { Order, OrderHost } from "../../../../examples/checkout/shop.ts"
import { freePort } from "../../../support/freePort.ts"
import { temporaryFolder } from "../../../support/temporary.ts"
import { markdownBlocks, root } from "../../documents.ts"
import { ORDER } from "./shop.ts"

const MAIN = path.join(root, "examples", "checkout", "main.ts")

const makeEnv = (overrides: object = {}) => ({
  ...process.env,
  CHECKOUT_STORE: path.join(temporaryFolder(), "checkout.db"),
  STRIPE_SECRET_KEY: "sk_test_fake",
  STRIPE_WEBHOOK_SECRET: WEBHOOK_SECRET,
  ...overrides
})

const run = (args: ReadonlyArray<string>, env = makeEnv()) =>
  new Promise<{ code: unknown; stdout: string }>((resolve) =>
    execFile(process.execPath, [MAIN, ...args], { env }, (error, stdout) => resolve({ code: error?.code ?? 0, stdout }))
  )

it("the checkout example prints the documented orders", async () => {
  const { code } = markdownBlocks("examples/README.md").find(({ info }) => info === "checkout")!
  const result = await run([])
  assert.deepStrictEqual([result.code, result.stdout.trimEnd()], [0, code.trimEnd()])
})

it.each(["STRIPE_SECRET_KEY", "STRIPE_WEBHOOK_SECRET"])("the shop does not start without %s", async (name) => {
  const { code, stdout } = await run(["serve"], makeEnv({ PORT: `${await freePort()}`, [name]: undefined }))
  assert.strictEqual(code, 1)
  assert.include(stdout, name)
})

it("the served webhook checks the signature and the size, and passes an alert on", async () => {
  const port = await freePort()
  const child = spawn(process.execPath, [MAIN, "serve"], { env: makeEnv({ PORT: `${port}` }) })
  onTestFinished(() => void child.kill("SIGKILL"))
  let output = ""
  child.stdout.on("data", (chunk) => output += chunk)
  const untilOutput = async (text: string) => {
    while (!output.includes(text)) await once(child.stdout, "data")
  }
  const post = async (request: Request) => {
    const init = { method: "POST", headers: request.headers, body: await request.text() }
    return fetch(`http://127.0.0.1:${port}/webhook`, init).then(({ status }) => status, () => "closed")
  }
  await untilOutput("Listening")

  const event = { type: "refund.failed", data: { object: { id: "re_1", payment_intent: "pi_1" } } }
  assert.strictEqual(await post(webhookRequest(event, "whsec_guessed")), 400)
  assert.notStrictEqual(await post(webhookRequest({ ...event, padding: "x".repeat(2_000_000) })), 204)
  assert.strictEqual(await post(webhookRequest(event)), 204)
  await untilOutput("ALERT: Stripe reports refund.failed for the payment pi_1")
})

it("the shop passes the complete deployment check after its first order", () => {
  const app = Layer.merge(Workers, OrderHost).pipe(
    Layer.provideMerge([DgenWorkflow.layer(), Layer.succeed(StripeApi, connect(new FakeStripe().fetch))])
  )
  const placeOrder = Effect.gen(function*() {
    const order = yield* Order.client({ tuid: [ORDER] })
    yield* order.call("Place", { user: "ada" }, { timeout: "1 minute" })
    yield* clientSecret(ORDER)
  })
  const store = SqliteBackend.layer({ filename: makeEnv().CHECKOUT_STORE })
  return Effect.gen(function*() {
    yield* Effect.provide(placeOrder, app)
    const { findings } = yield* Deployment.check(app, { complete: true })
    assert.deepStrictEqual(findings, [])
  }).pipe(
    Effect.provide(Layer.provideMerge(Tenant.layer(["shop"]), [store, Logger.layer([])])),
    Effect.runPromise
  )
})
