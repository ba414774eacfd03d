# `build` in this directory makes the image with a profile-guided binary. For a plain release binary, from the top of the repository:
#   docker build -f tools/packaging/docker/Dockerfile -t generation .
FROM rust:1-bookworm AS source
WORKDIR /source
COPY . .

FROM source AS plain
# For `generation --version`: --build-arg GENERATION_COMMIT=$(git rev-parse HEAD)
ARG GENERATION_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/source/target \
    cargo build --locked --profile dist --package generation-server \
    && strip -o /generation target/dist/generation

# `build` replaces this stage.
FROM scratch AS binary
COPY --from=plain /generation /

FROM debian:bookworm-slim
# The root certificates are for backups to S3 and PostgreSQL, and for trace collectors.
COPY --from=source /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=binary /generation /usr/local/bin/
RUN useradd --uid 10001 --user-group --home-dir /var/lib/generation --no-create-home --shell /usr/sbin/nologin generation \
    && install -d -o generation -g generation /etc/generation /var/lib/generation
USER 10001:10001
WORKDIR /var/lib/generation
EXPOSE 7400/udp 7400/tcp 17400/udp
ENTRYPOINT ["generation"]
CMD ["serve", "--config", "/etc/generation/node.toml"]
