/** With `node --import=redirect.ts?folder=CHECKOUT`, the benchmarks get the library and its packages from that checkout. */
import { registerHooks } from "node:module"
import { pathToFileURL } from "node:url"

const own = new URL("../../", import.meta.url).href
const other = pathToFileURL(`${new URL(import.meta.url).searchParams.get("folder")}/`).href

registerHooks({
  resolve: (specifier, context, nextResolve) => {
    const resolved = nextResolve(specifier, context)
    if (resolved.url.startsWith(`${own}src/`)) return nextResolve(other + resolved.url.slice(own.length), context)
    if (!resolved.url.startsWith(`${own}node_modules/`)) return resolved
    return nextResolve(specifier, { ...context, parentURL: `${other}package.json` })
  }
})
