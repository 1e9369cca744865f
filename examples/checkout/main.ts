/**
 * A checkout with Stripe's SDK. Start reading at `shop.ts`, and then `payment/pay.ts`.
 *
 * ```sh
 * npm run example -- checkout        # a few orders with a fake Stripe
 * npm run example -- checkout serve  # the shop with your Stripe sandbox
 * ```
 */
const [command] = process.argv.slice(2)

if (command === undefined) await import("./demo.ts")
else if (command === "serve") await import("./serve.ts")
else {
  console.error("Usage: npm run example -- checkout [serve]")
  process.exitCode = 1
}
