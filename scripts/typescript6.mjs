// Resolves `typescript` to version 6, for tools that need the compiler API, which version 7 lacks.
//
//   node --import ./scripts/typescript6.mjs TOOL
import { registerHooks } from "node:module"

registerHooks({
  resolve: (specifier, context, next) => next(specifier.replace(/^typescript(?=$|\/)/, "typescript-6"), context)
})
