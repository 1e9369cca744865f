/** What `effect-dgen` resolves to in this folder. The exports of a package cannot point outside it. */
export * from "../../src/index.ts"
