# frozen_string_literal: true

# Sidekiq. The `sidekiq` program loads this file for the role `work`.

require "json"
require "sidekiq"
require "sidekiq/api"

TRIAL = JSON.parse(ENV.fetch("TRIAL"))
REDIS = {
  url: "redis://#{TRIAL["master"]}/#{TRIAL["database"]}",
  password: TRIAL["password"],
  sentinels: TRIAL["sentinels"].map { |host, port| {host: host, port: port, password: TRIAL["password"]} },
  network_timeout: 3
}.freeze

TRIED = []

Redis.silence_deprecations = true
Sidekiq.logger.level = Logger::WARN
Sidekiq.configure_client { |config| config.redis = REDIS }
Sidekiq.configure_server do |config|
  config.redis = REDIS
  config.options[:poll_interval_average] = 0.5
end

def append(name, line)
  File.write(TRIAL[name], "#{line}\n", mode: "a")
end

class Recorded
  include Sidekiq::Worker

  def perform(number)
    append("runs", "#{number} #{Time.now.to_f}")
  end
end

class Flaky < Recorded
  sidekiq_retry_in { 1 }

  def perform(number)
    return super if TRIED.include?(number)

    TRIED << number
    raise "as intended"
  end
end

class Failing
  include Sidekiq::Worker
  sidekiq_options retry: 0

  def perform
    raise "as intended"
  end
end

def produce
  TRIAL["count"].times do |number|
    begin
      (TRIAL["flaky"] && number.odd? ? Flaky : Recorded).perform_async(number)
      append("acknowledged", number)
    # redis-rb does not wrap a reset that arrives while it connects, as one from the listener of a killed node can.
    rescue Redis::BaseError, Errno::ECONNRESET => e
      warn "job #{number} was not acknowledged: #{e.inspect}"
      sleep 0.1
    end
    sleep TRIAL["pause"]
  end
end

# A scheduled job fails and is buried, and the API that the web interface uses shows it.
def check
  buried = Sidekiq::DeadSet.new.size
  Failing.perform_in(0.2)
  sleep 0.05 until Sidekiq::DeadSet.new.size > buried && Sidekiq::ProcessSet.new.size.positive?
  raise "no such job" unless Sidekiq::DeadSet.new.any? { |job| job.klass == "Failing" }
  raise "wrong statistics" unless Sidekiq::Stats.new.scheduled_size.zero? && Sidekiq.redis_info["redis_version"]
end

send(ARGV.fetch(0)) if $PROGRAM_NAME == __FILE__
