/**
 * Selects the file `dev.db` as the store. Each development script imports this module,
 * so that none uses production data.
 */
if (process.env.DATABASE_URL) {
  console.error(
    "DATABASE_URL is set, and may name a production database. " +
      "Nothing was started or deleted. Unset it to use the development store, dev.db."
  )
  process.exit(1)
}

process.env.DATABASE_URL = "sqlite:dev.db"
